"""Copy the Python that runs this script, so that the copy works on a host that has no Python.

Usage: ``python debian/bundle_python.py [FOLDER INSTALL_PATH]``. Without arguments, only check that it can be copied.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

PREFIX: Final = Path(sys.base_prefix).resolve()
EXECUTABLE: Final = PREFIX / "bin" / f"python{sysconfig.get_config_var('LDVERSION')}"
STDLIB: Final = Path(os.__file__).resolve().parent

#: The parts of the standard library that only serve to build, test or extend Python, or need a screen or ncurses.
#: conda-forge's ncurses cannot read a host's terminal database.
_OMITTED_FOLDERS: Final = ("site-packages", "test", "ensurepip", "config-*", "curses", "idlelib", "tkinter", "turtle*")
_OMITTED_MODULES: Final = ("_test*", "_ctypes_test.*", "xx*", "_xx*", "_tkinter.*", "_curses*", "readline.*")
_GLIBC: Final = re.compile(r"(ld-linux.*|lib(c|dl|m|pthread|rt|util))\.so\.\d+")
#: The paths below the prefix for which the host's own files are used. OpenSSL's configuration is not among them,
#: because the host's may need modules or options that this OpenSSL lacks.
_HOST_PATHS: Final = {
    b"/ssl/cert.pem": b"/etc/ssl/certs/ca-certificates.crt",
    b"/ssl/certs": b"/etc/ssl/certs",
    b"/share/zoneinfo": b"/usr/share/zoneinfo",
}


def is_omitted(path: Path) -> bool:
    """Return whether a file or folder of the standard library is left out."""
    patterns = {STDLIB: _OMITTED_FOLDERS, STDLIB / "lib-dynload": _OMITTED_MODULES}.get(path.parent, ())
    return any(fnmatch(path.name, each) for each in (*patterns, "__pycache__", "EXTERNALLY-MANAGED", "*.orig"))


def libraries() -> dict[str, Path]:
    """Return the shared libraries that the interpreter and its modules load, except glibc's, by name."""
    modules = [each for each in STDLIB.glob("lib-dynload/*.so") if not is_omitted(each)]
    listing = subprocess.check_output(["ldd", EXECUTABLE, *modules], text=True, env={"PATH": os.defpath})
    found = re.findall(r"(?m)^\t(\S+) => (.+?)(?: \(0x\w+\))?$", listing)
    return {name: Path(path).resolve() for name, path in found if not _GLIBC.fullmatch(Path(name).name)}


def relocated(content: bytes, prefix: bytes, install_path: bytes) -> bytes:
    """Return a file's content with each path below ``prefix`` replaced by its counterpart on the host.

    :raises ValueError: a new path is longer than the space that a binary has for it.
    """
    start = rb"(?:(?<![\w./-])|(?<=-[BIL]))" + re.escape(prefix)
    path = re.compile(start + b"(" + b"|".join(map(re.escape, _HOST_PATHS)) + rb"|)(?![\w.-])")

    def rewrite(text: bytes) -> bytes:
        return path.sub(lambda match: _HOST_PATHS.get(match[1], install_path), text)

    # A binary must keep its offsets. conda reserves 255 bytes for the prefix, and pads the string with the rest.
    def rewrite_padded(match: re.Match[bytes]) -> bytes:
        text = rewrite(match[0].rstrip(b"\0"))
        if len(text) >= len(match[0]):
            raise ValueError(f"the path {text!r} does not fit into a binary; use conda-forge's Python")
        return text.ljust(len(match[0]), b"\0")

    if prefix not in content:
        return content
    return re.sub(start + rb"[^\0]*\0+", rewrite_padded, content) if b"\0" in content else rewrite(content)


def copy(folder: Path, install_path: str, shared: dict[str, Path]) -> None:
    """Copy the interpreter, the standard library and the libraries ``shared`` to ``folder``."""
    stdlib = folder / "lib" / STDLIB.name
    shutil.copytree(STDLIB, stdlib, ignore=lambda at, names: [each for each in names if is_omitted(Path(at, each))])
    (stdlib / "site-packages").mkdir()
    shutil.copyfile(Path(__file__).with_name("sitecustomize.py"), stdlib / "sitecustomize.py")
    (folder / "bin").mkdir()
    (folder / "bin/python").symlink_to("python3")
    binaries = [shutil.copy(EXECUTABLE, folder / "bin/python3"), *stdlib.glob("lib-dynload/*.so")]
    binaries += [shutil.copy(path, folder / "lib" / name) for name, path in shared.items()]
    subprocess.run(["chmod", "-R", "u+w", folder], check=True)
    subprocess.run(["strip", "--strip-unneeded", *binaries], check=True)
    # A Python that was moved, or is reached through a link, has another prefix compiled in.
    prefixes = {bytes(PREFIX), bytes(Path(sysconfig.get_config_var("LIBDIR")).parent)}
    for path in map(Path, [*binaries, *stdlib.glob("_sysconfig*"), *stdlib.glob("*.json")]):
        for prefix in prefixes:
            path.write_bytes(relocated(path.read_bytes(), prefix, install_path.encode()))


def main(arguments: list[str]) -> None:
    """Refuse a Python that depends on this machine's libraries, and copy any other."""
    shared = libraries()
    if foreign := [name for name, path in sorted(shared.items()) if path.parent != PREFIX / "lib"]:
        sys.exit(f"{EXECUTABLE} is not a portable build, because it needs this machine's {', '.join(foreign)}.")
    if arguments:
        folder, install_path = arguments
        copy(Path(folder), install_path, shared)


if __name__ == "__main__":
    main(sys.argv[1:])
