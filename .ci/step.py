"""Runs one step of an installation: `step.py TITLE COMMAND…`.

It prints the title and the progress of a build. The command's own output is shown only if it fails.
"""

import re
import subprocess
import sys

PROGRESS = {
    r"Cythonizing \S*?(\w+)\.py": "translating to C",
    r"building '\S*?(\w+)' extension": "compiling",
}
WIDTH = 78


def main(title: str, *command: str) -> int:
    print(title, end="", flush=True)
    lines, phase, column = [], "", 0
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "errors": "replace"}
    with subprocess.Popen(command, **output) as child:
        for line in child.stdout:
            lines.append(line)
            for pattern, activity in PROGRESS.items():
                for name in re.findall(pattern, line):
                    start = ""
                    if activity != phase or column + len(name) > WIDTH:
                        start = f"\n  {activity}:" if activity != phase else "\n   "
                        phase, column = activity, 0
                    column += len(f"{start} {name}")
                    print(start, name, end="", flush=True)
    print(flush=True)
    if child.returncode:
        sys.stderr.writelines(lines)
    return child.returncode


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
