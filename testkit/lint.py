"""lint.py ruff|mypy|shellcheck runs that linter on the project's files, except the exempt ones.

Run it at the top of a checkout, with the linter in PATH. Files that git does not track yet are
checked too, unless it ignores them.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

EXEMPT = Path("testkit/lint-exempt.txt")
LANGUAGE_OF_SUFFIX = {".py": "python", ".pyi": "python", ".sh": "shell", ".bash": "shell"}
LANGUAGE_OF_FIRST_LINE = {rb"#!.*\bpython[\d.]*\b": "python", rb"#!.*\b(ba|da|k)?sh\b": "shell"}


def language(path: Path) -> str | None:
    """Tells a file's language by its suffix, or else by its interpreter."""
    if path.suffix in LANGUAGE_OF_SUFFIX:
        return LANGUAGE_OF_SUFFIX[path.suffix]
    with path.open("rb") as file:
        first_line = file.readline(200)
    return next((name for pattern, name in LANGUAGE_OF_FIRST_LINE.items() if re.match(pattern, first_line)), None)


def is_test(path: Path) -> bool:
    return path.parts[0] == "e2e" or "tests" in path.parts or path.name.startswith("test_")


def project_files() -> set[Path]:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout.split(b"\0")
    return {path for name in names if (path := Path(os.fsdecode(name))).is_file()}


def exempt_files() -> set[Path]:
    return {Path(line) for line in EXEMPT.read_text().splitlines() if line and not line.startswith("#")}


def mypy_commands(sources: list[Path], exempt: set[Path]) -> list[list[str | Path]]:
    """Returns one command for each directory, because scripts in two of them may share a name."""
    modules = {path.parent.name if path.stem == "__init__" else path.stem for path in exempt if path.suffix == ".py"}
    # Calling an exempt module is no fault, although it has no annotations.
    options = [f"--untyped-calls-exclude={module}" for module in sorted(modules) if module.isidentifier()]
    return [
        ["mypy", "--no-error-summary", *options, *(path for path in sources if path.parent == directory)]
        for directory in sorted({path.parent for path in sources})
    ]


def commands(linter: str, files: set[Path], exempt: set[Path]) -> list[list[str | Path]]:
    wanted = "shell" if linter == "shellcheck" else "python"
    checked = sorted(path for path in files - exempt if language(path) == wanted)
    if not checked:
        return []
    if linter == "shellcheck":
        return [["shellcheck", "--external-sources", "--source-path=SCRIPTDIR", *checked]]
    if linter == "ruff":
        return [["ruff", "check", "--quiet", "--no-cache", *checked]]
    return mypy_commands([path for path in checked if not is_test(path)], exempt)


def main() -> int:
    if sys.argv[1:] not in (["ruff"], ["mypy"], ["shellcheck"]):
        sys.exit(__doc__)
    files = project_files()
    exempt = exempt_files()
    # A later file of such a name would be exempt by accident.
    gone = sorted(exempt - files)
    for path in gone:
        print(f"{EXEMPT}: there is no file {path}; remove its line", file=sys.stderr)
    statuses = [subprocess.run(command, check=False).returncode for command in commands(sys.argv[1], files, exempt)]
    return 1 if gone or any(statuses) else 0


if __name__ == "__main__":
    sys.exit(main())
