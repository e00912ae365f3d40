"""Show where a run of the tests spends its time."""

from collections import Counter
from pathlib import PurePosixPath

_SHOWN = 12


def print_times(terminalreporter):
    """Print the slowest folders and files. Tests run side by side, so the sum exceeds the run."""
    folders, files = Counter(), Counter()
    for reports in terminalreporter.stats.values():
        for report in (it for it in reports if hasattr(it, "duration")):
            path = PurePosixPath(report.nodeid.partition("::")[0])
            folders[path.parent] += report.duration
            files[path] += report.duration
    for title, times_s in (("folder", folders), ("file", files)):
        terminalreporter.section(f"seconds by {title}")
        for path, seconds in times_s.most_common(_SHOWN):
            terminalreporter.write_line(f"{seconds:6.0f} {seconds / times_s.total():4.0%}  {path}")
