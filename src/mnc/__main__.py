"""The entry point of the `mnc` command and of `python -m mnc`."""

import sys

from mnc.commands.cli import run
from mnc.support import name_lookup
from mnc.support.runtime_tuning import (
    collect_less_often,
    import_structlog_without_rich,
    skip_final_collection,
)


def main() -> None:
    """Run the command line and exit with its code."""
    collect_less_often()  # before the imports of the command, which create many objects
    import_structlog_without_rich()
    name_lookup.use_in_this_process()
    code = run()
    skip_final_collection()
    sys.exit(code)


if __name__ == "__main__":
    main()
