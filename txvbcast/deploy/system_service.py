"""Give a host that has txvbcast from pip the account and the systemd units of the Debian package."""

import json
import os
import pwd
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

from txvbcast.deploy.unit import TEMPLATE_NAME, installed_program, service_units
from txvbcast.errors import ConfigError
from txvbcast.runtime.files import replace_file
from txvbcast.runtime.paths import exists

UNIT_DIRECTORY: Final = Path("/etc/systemd/system")

#: The user ID that represents the service's account until that exists.
_NOBODY: Final = 65534


def is_installed(home: Path) -> bool:
    """Return whether :func:`install` has written the units for the configurations in ``home``."""
    with suppress(OSError):
        return _heading(home) in (UNIT_DIRECTORY / TEMPLATE_NAME).read_text(errors="replace")
    return False


def check(home: Path, user: str) -> None:
    """Check that the service would work, and that it would give no other user the privileges of root.

    :raises ConfigError: if not.
    """
    if exists(UNIT_DIRECTORY / TEMPLATE_NAME) and not is_installed(home):
        raise ConfigError(f"{UNIT_DIRECTORY / TEMPLATE_NAME} exists, and is not for {home}; remove it if it is unused")
    reinstall = "install txvbcast as root, in an environment such as /opt/txvbcast"
    programs = installed_program("twistd"), installed_program("vbcast"), Path(sys.executable), Path(__file__)
    for used, remedy in {**dict.fromkeys(programs, reinstall), home: "omit --home"}.items():
        for path in (used, *used.parents, *used.resolve().parents):
            if exists(path) and path.stat().st_uid not in (0, os.stat("/").st_uid):
                raise ConfigError(f"{path} belongs to another user, but the renewal timer runs as root; {remedy}")
    if not _succeeds_as(user, sys.executable, "-Ic", "import txvbcast, twisted"):
        raise ConfigError(f"the user {user} cannot run txvbcast from {sys.prefix}; {reinstall}")
    parent = next(path for path in (home, *home.parents) if exists(path))
    if not _succeeds_as(user, "/bin/sh", "-c", 'cd "$0"', str(parent)):
        raise ConfigError(f"the user {user} cannot access {parent}; change its mode, or specify another --home")


def add_account(user: str, data: Path) -> None:
    """Create the service's account and its directory ``data``, unless they exist."""
    try:
        account = pwd.getpwnam(user)
    except KeyError:
        options = "--system", "--user-group", "--no-create-home", "--shell", "/usr/sbin/nologin"
        _run("useradd", *options, "--home-dir", str(data), user)
        account = pwd.getpwnam(user)
    if not exists(data):
        data.mkdir(mode=0o700)
        os.chown(data, account.pw_uid, account.pw_gid)


def install(home: Path, data: Path, user: str) -> None:
    """Write the units. ``systemctl enable`` makes systemd load them."""
    UNIT_DIRECTORY.mkdir(parents=True, exist_ok=True)
    for name, text in service_units(Path(sys.executable).parent, home, data, user).items():
        replace_file(UNIT_DIRECTORY / name, (_heading(home) + text).encode())
        (UNIT_DIRECTORY / name).chmod(0o644)


def _heading(home: Path) -> str:
    return f"# Installed by vbcast for {json.dumps(str(home))}. Make changes with systemctl edit.\n"


def _succeeds_as(user: str, *command: str) -> bool:
    uid = gid = _NOBODY
    with suppress(KeyError):
        account = pwd.getpwnam(user)
        uid, gid = account.pw_uid, account.pw_gid
    groups = os.getgrouplist(user, gid)
    with suppress(PermissionError):
        done = subprocess.run(command, user=uid, group=gid, extra_groups=groups, cwd="/", env={}, capture_output=True)
        return done.returncode == 0
    return False


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if done.returncode:
        raise ConfigError(f"{command[0]} failed: {' '.join(done.stderr.split())}")
