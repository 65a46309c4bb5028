"""Start and stop the systemd service of a host's node."""

import shlex
import subprocess
from pathlib import Path
from typing import Final

from txvbcast.cli.hosts.host import Host
from txvbcast.config import Config
from txvbcast.errors import ConfigError
from txvbcast.runtime.paths import is_dir

#: This directory exists if systemd is the init system.
_SYSTEMD: Final = Path("/run/systemd/system")


def has_service(host: Host) -> bool:
    """Return whether systemd runs the host's node."""
    return host.is_packaged and is_dir(_SYSTEMD)


def start_command(host: Host, config: Config) -> str:
    """Return the shell command that starts the node."""
    if host.is_packaged:
        return f"systemctl enable --now {service_name(config)}"
    return f"twistd vbcast --config {shlex.quote(str(config.file))}"


def start_service(host: Host, config: Config) -> bool:
    """Enable and start the node if it is a service, and return whether it is."""
    if not has_service(host):
        return False
    _systemctl("enable", config, f"{config.file} is written, but the node did not start")
    return True


def stop_service(host: Host, config: Config) -> None:
    """Stop and disable the node if it is a service."""
    if has_service(host):
        _systemctl("disable", config, "cannot stop the node")


def service_name(config: Config) -> str:
    """Return the name of the node's service."""
    assert config.file is not None
    return f"txvbcast@{config.file.stem}"


def _systemctl(action: str, config: Config, failure: str) -> None:
    unit = service_name(config)
    done = subprocess.run(["systemctl", action, "--now", unit], capture_output=True, text=True, errors="replace")
    if done.returncode:
        reason = " ".join(done.stderr.split())
        raise ConfigError(f"{failure}: {reason}; see 'journalctl -u {unit}'")
