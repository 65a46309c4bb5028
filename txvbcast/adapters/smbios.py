"""Read the SMBIOS UUID, by which a platform's management API knows this VM.

Only root can read ``/sys/class/dmi/id/product_uuid``, so the copy that the systemd unit makes is tried first.
"""

import os
from pathlib import Path
from typing import Final
from uuid import UUID

from txvbcast.adapters.polling import PlatformUnreachable

#: The kernel's copy of the UUID, which only root can read.
SYS_PATH: Final = Path("/sys/class/dmi/id/product_uuid")
_BYTES_MAX: Final = 100


def read_uuids() -> tuple[str, str]:
    """Return this machine's UUID in lower case, as the kernel reports it and then in the other byte order.

    The first three fields are little-endian since SMBIOS 2.6. Hypervisors and kernels do not all follow that rule, so
    the platform may know either form. The packaged systemd unit provides a readable copy in its runtime directory.

    :raises PlatformUnreachable: no file with the UUID is readable.
    """
    directories = filter(None, os.environ.get("RUNTIME_DIRECTORY", "").split(":"))
    problems = []
    for path in [*(Path(directory, SYS_PATH.name) for directory in directories), SYS_PATH]:
        try:
            with path.open("rb") as file:
                found = UUID(file.read(_BYTES_MAX).decode().strip())
        except OSError as error:
            problems.append(f"{path}: {error.strerror}")
        except ValueError:
            problems.append(f"{path}: not a UUID")
        else:
            return str(found), str(UUID(bytes_le=found.bytes))
    raise PlatformUnreachable(
        f"cannot read this VM's SMBIOS UUID ({'; '.join(problems)}); set the option vm, or use the packaged service"
    )
