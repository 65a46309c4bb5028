"""Read the flags of a running etcd from ``/proc``, and format them as an environment file."""

import os
import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Final

import attrs

from txvbcast.deploy.etcd_flag_effects import is_known
from txvbcast.deploy.etcd_flags import (
    CLIENT_URL,
    UNIT_COMMENT,
    EtcdFlags,
    flags_of_command,
    read_flags,
    with_config_file,
)
from txvbcast.errors import ConfigError
from txvbcast.runtime.paths import exists, is_file

#: The first line of a saved file.
SAVED: Final = "# The settings of an etcd member as ETCD_ variables, saved by vbcast for --from-etcd.\n"

#: A system service in ``/proc/PID/cgroup``, with cgroup v2 or v1. A user's services are below ``user@.service``.
_SERVICE: Final = re.compile(r"^\d+:(?:name=systemd)?:/(?:[^/\n]+\.slice/)*([^/\n]+\.service)$", re.MULTILINE)

_PATH_FLAGS: Final = ("cert-file", "key-file", "trusted-ca-file")
_IN_CONTAINER: Final = "specify its static pod manifest, or a file with the addresses and paths that it has on the host"


def is_process(source: Path) -> bool:
    """Return whether the argument of ``--from-etcd`` is a process ID. A file of that name takes precedence."""
    return str(source).isascii() and str(source).isdecimal() and not is_file(source)


def read_source(source: Path) -> EtcdFlags:
    """Read the flags from a file, or from the process with that ID.

    :raises ConfigError: if they cannot be read, or would have another meaning outside the process's container.
    """
    if not is_process(source):
        return read_flags(source)
    process = Path("/proc", source)
    try:
        program, *words = _strings(process / "cmdline")
        name = os.path.basename(program)
        if not name.startswith("etcd") or name.startswith(("etcdctl", "etcdutl")):
            raise ConfigError(f"process {source} is {name[:40]!r}, not etcd; 'pidof etcd' prints the right ID")
        # Go uses the first of two variables with the same name.
        environment = dict(each.partition("=")[::2] for each in reversed(_strings(process / "environ")))
        if not (process / "ns/net").samefile("/proc/self/ns/net"):
            raise ConfigError(f"process {source} has the network of a container; {_IN_CONTAINER}")
        # Other variables may be secrets of a start script, such as ETCD_ROOT_PASSWORD.
        own = {key: value for key, value in environment.items() if is_known(key[5:].lower().replace("_", "-"))}
        flags = EtcdFlags(process, flags_of_command(process, words, own))
        flags = _with_host_paths(
            process, with_config_file(_with_host_paths(process, flags, "config-file")), *_PATH_FLAGS
        )
        with suppress(OSError):
            groups = os.fsdecode((process / "cgroup").read_bytes())
            flags = attrs.evolve(flags, unit=unit_of(groups, environment.get("SYSTEMD_EXEC_PID") == str(source)))
        return attrs.evolve(flags, values={"listen-client-urls": CLIENT_URL, **flags.values})
    except FileNotFoundError, ProcessLookupError:
        advice = "once etcd has stopped, specify the file that --save-settings has written"
        raise ConfigError(f"{source} is neither a file nor a running process; {advice}") from None
    except OSError as error:
        raise ConfigError(f"cannot read process {source}: {error.strerror}; run the command as root") from error


def unit_of(groups: str, is_main: bool) -> str:
    """Return etcd's systemd unit, or an empty string. An etcd that cron or sshd has started is in their unit instead.

    :param groups: the contents of the process's ``cgroup`` file.
    :param is_main: whether systemd itself is known to have started the process.
    """
    return next((unit for unit in _SERVICE.findall(groups) if is_main or "etcd" in unit), "")


def _strings(file: Path) -> list[str]:
    return os.fsdecode(file.read_bytes()).removesuffix("\0").split("\0")


def _with_host_paths(process: Path, flags: EtcdFlags, *names: str) -> EtcdFlags:
    """Make the paths in some flags absolute, and check that they name the same files for this command."""
    paths = {name: (process / "cwd").readlink() / flags.values[name] for name in names if name in flags.values}
    is_own_view = (process / "ns/mnt").samefile("/proc/self/ns/mnt") and (process / "root").samefile("/")
    for name, path in () if is_own_view else paths.items():
        inner = Path(f"{process}/root{path}")
        if not (exists(path) and exists(inner) and path.samefile(inner)):
            raise flags.error(name, f"{path} is not the same file outside etcd's container; {_IN_CONTAINER}")
    return attrs.evolve(flags, values={**flags.values, **{name: str(path) for name, path in paths.items()}})


def saved_text(flags: EtcdFlags) -> str:
    """Return an environment file that gives the same takeover as the flags of a process."""
    header = SAVED + (f"{UNIT_COMMENT}{flags.unit}\n" if flags.unit else "")
    return header + "".join(
        f"ETCD_{name.upper().replace('-', '_')}={shlex.quote(value)}\n"
        for name, value in sorted(flags.values.items())
        if is_known(name)
    )
