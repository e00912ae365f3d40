"""The error for a setting that can't be used."""


class SettingError(Exception):
    """A setting, or the file that it names, can't be used. No field contains a secret."""

    def __init__(self, setting: str, problem: str, *, remedy: str = "") -> None:
        super().__init__(f"{setting}: {problem}" + (f"; {remedy}" if remedy else ""))
        self.setting = setting
        self.problem = problem
        self.remedy = remedy
