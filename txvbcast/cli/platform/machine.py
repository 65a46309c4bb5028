"""The system files of this machine, and the platform that they reveal. Nothing here uses the network."""

import os
import re
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import Final

import attrs

from txvbcast.cli.atomic_file import atomic_write
from txvbcast.runtime.paths import exists

#: Names a directory that stands for ``/``, such as a mounted image.
ROOT_VARIABLE: Final = "VBCAST_ROOT"
#: The channel of the QEMU guest agent, which exists if the VM's configuration enables the agent.
AGENT_PORT: Final = "/dev/virtio-ports/org.qemu.guest_agent.0"

_FILE_BYTES_MAX: Final = 1 << 20
_AZURE_ASSET_TAG: Final = "7783-7084-3265-9085-8269-3286-77"


class Platform(Enum):
    """A virtualization platform. The value is its display name."""

    QEMU = "QEMU/KVM, such as Proxmox VE or libvirt"
    PROXMOX = "Proxmox VE"
    OPENSTACK = "OpenStack"
    KUBEVIRT = "KubeVirt"
    VMWARE = "VMware"
    AZURE = "Azure"
    GCE = "Google Cloud"
    AWS = "Amazon EC2"
    HYPERV = "Hyper-V"
    XEN = "Xen"
    OTHER = "an unknown hypervisor"
    CONTAINER = "a container"
    NONE = "no hypervisor detected"


#: An SMBIOS field, a pattern for its value, and the platform that it proves. The first match wins.
_SIGNS: Final = (
    ("chassis_asset_tag", _AZURE_ASSET_TAG, Platform.AZURE),
    ("product_name", "Google Compute Engine", Platform.GCE),
    ("sys_vendor", "Amazon EC2", Platform.AWS),
    ("bios_version", r"\.amazon$", Platform.AWS),
    ("product_name", "OpenStack", Platform.OPENSTACK),
    ("sys_vendor", "KubeVirt", Platform.KUBEVIRT),
    ("product_name", "OpenShift Virtualization|Container-native virtualization", Platform.KUBEVIRT),
    ("bios_vendor", "Proxmox", Platform.PROXMOX),
    ("sys_vendor", "VMware", Platform.VMWARE),
    ("sys_vendor", "QEMU", Platform.QEMU),
    ("product_name", "^KVM", Platform.QEMU),
    ("sys_vendor", "^Xen$", Platform.XEN),
    ("product_name", "^Virtual Machine$", Platform.HYPERV),
)


@attrs.frozen
class Step:
    """One change that ``vbcast platform setup`` makes.

    :ivar text: its description, in the imperative.
    :ivar apply: makes the change, or raises OSError or ConfigError.
    """

    text: str
    apply: Callable[[], object]


@attrs.frozen
class Machine:
    """The files of a machine. Methods take absolute paths as that machine sees them."""

    root: Path = attrs.field(factory=lambda: Path(os.environ.get(ROOT_VARIABLE) or "/").resolve())

    @property
    def is_live(self) -> bool:
        """Whether these are the files of the running system, whose services can be restarted."""
        return self.root == Path("/")

    def path(self, name: str) -> Path:
        """Return the path at which this process finds a file."""
        return self.root / os.path.normpath(f"/{name}").lstrip("/")

    def has(self, *names: str) -> bool:
        """Return whether any of the files exists."""
        return any(os.path.lexists(self.path(name)) for name in names)

    def can_run(self, name: str) -> bool:
        """Return whether root can execute a file."""
        path = self.path(name)
        return os.path.isfile(path) and bool(path.stat().st_mode & 0o111)

    def has_program(self, name: str) -> bool:
        """Return whether a program is installed in a standard directory."""
        return any(self.can_run(f"{prefix}/{each}/{name}") for prefix in ("/usr", "/usr/local") for each in _BIN)

    def read(self, name: str) -> str:
        """Return a file's text, or an empty string if it cannot be read."""
        with suppress(OSError), self.path(name).open("rb") as file:
            return os.fsdecode(file.read(_FILE_BYTES_MAX))
        return ""

    def write(self, name: str, text: str, mode: int | None = None) -> None:
        """Replace a file atomically. Without ``mode``, an existing file keeps its mode and owner."""
        path = self.path(name)
        keep_mode = mode is None and exists(path)
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        with atomic_write(str(path), keep_mode) as file:
            file.write(os.fsencode(text))
            if not keep_mode:
                os.fchmod(file.fileno(), mode or 0o644)

    def command_line(self, program: str) -> list[str] | None:
        """Return the arguments of a running program, or None if it is not running."""
        with suppress(OSError):
            for pid in filter(str.isdecimal, os.listdir(self.path("/proc"))):
                words = self.read(f"/proc/{pid}/cmdline").split("\0")
                with suppress(OSError):  # any user can give a process that name
                    if os.path.basename(words[0]) == program and self._is_privileged(f"/proc/{pid}"):
                        return words[1:]
        return None

    def _is_privileged(self, name: str) -> bool:
        return self.path(name).stat().st_uid in (0, os.geteuid())

    def platform(self) -> Platform:
        """Detect the platform. A container takes precedence, because it shows the SMBIOS fields of its host."""
        if self.has("/run/systemd/container", "/.dockerenv", "/run/.containerenv", "/run/secrets/kubernetes.io"):
            return Platform.CONTAINER
        for field, pattern, platform in _SIGNS:
            if re.search(pattern, self.read(f"/sys/class/dmi/id/{field}").strip()):
                return platform
        if self.has(AGENT_PORT):
            return Platform.QEMU
        if self.read("/sys/hypervisor/type").strip() == "xen":
            return Platform.XEN
        is_virtual = re.search(r"(?m)^flags\s*:.* hypervisor\b", self.read("/proc/cpuinfo"))
        return Platform.OTHER if is_virtual else Platform.NONE


_BIN: Final = ("bin", "sbin")
