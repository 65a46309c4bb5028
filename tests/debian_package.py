"""Build the Debian package, and use it on a host under systemd."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

from twisted.trial import unittest

from tests import ROOT, child_timeouts, container

WATCHER: Final = "txvbcast-watch-libvirt.service"
#: The limit for a build. It is generous, because the machine may be busy.
_BUILD_S: Final = 1800
#: The default compression takes longer than the rest of the build.
_FAST: Final = {"DPKG_DEB_COMPRESSOR_TYPE": "zstd", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}


def lack() -> str:
    """Return why this machine cannot build and run the package, or an empty string if it can."""
    missing = [name for name in ("dpkg-deb", "adduser", "pkaction", "gcc", "strace") if shutil.which(name) is None]
    if subprocess.run("pkg-config --exists libvirt", shell=True, capture_output=True).returncode:
        missing.append("libvirt's headers")
    return f"not installed: {', '.join(missing)}" if missing else container.lack()


def build(folder: Path, tree: Path = ROOT, variables: dict[str, str] = _FAST) -> Path:
    """Run ``scripts/deb`` of ``tree`` with these environment variables, and return the package's path."""
    command = ["bash", str(tree / "scripts/deb"), str(folder)]
    built = child_timeouts.run(command, _BUILD_S, text=True, env=os.environ | variables)
    assert built.returncode == 0, built.stderr
    return Path(built.stdout.splitlines()[-1])


def code_blocks(page: str, section: str) -> list[str]:
    """Return the code blocks of a section of the manual, without ``sudo``."""
    text = (ROOT / "docs" / page).read_text().partition(f"## {section}\n")[2].partition("\n## ")[0]
    return re.findall("(?s)```[a-z]*\n(.*?)```\n", text.replace("sudo ", ""))


class HostCase(unittest.TestCase):
    """A test with one host, on which it installs packages."""

    timeout = 1800

    def setUp(self) -> None:
        if missing := lack():
            raise unittest.SkipTest(missing)
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()

    def boot(self, root: Path = Path("/")) -> None:
        self.host = container.Container(self.folder / "container.log", root)
        self.addCleanup(self.host.end)
        self.host.wait_for_boot()

    def install(self, package: Path) -> None:
        """Install a package, and check that dpkg prints no warning."""
        self.host.copy_in(package, "/tmp/a.deb")
        self.assertNotRegex(self.host.run("dpkg --install /tmp/a.deb"), "(?i)warning(?!: downgrading)|traceback")

    def unpack_tar(self, package: Path) -> str:
        """Unpack the tar file that was built with ``package`` as the manual says, and return its ``create`` command."""
        self.host.copy_in(package.with_suffix(".tar.gz"), "/tmp/txvbcast_1.tar.gz")
        unpack, create = code_blocks("operations/install.md", "Tar file")[0].splitlines()
        self.host.run(f"cd /tmp; umask 077; {unpack}")
        return create.replace("192.0.2.1", "127.0.0.1")

    def copy_plugin(self) -> str:
        """Copy the example plugin's wheel to the host, and return its path there."""
        source = shutil.copytree(ROOT / "examples/plugin_package", self.folder / "plugin")
        options = ("--quiet", "--no-deps", "--no-build-isolation", "--no-index", "--wheel-dir", source)
        subprocess.run([sys.executable, "-m", "pip", "wheel", *options, source], check=True)
        (wheel,) = source.glob("*.whl")
        self.host.copy_in(wheel, f"/tmp/{wheel.name}")
        return f"/tmp/{wheel.name}"

    def install_plugin(self, wheel: str) -> None:
        """Install a plugin as the manual says."""
        self.host.run(code_blocks("development/plugins.md", "Shipping")[1].replace("WHEEL", wheel))

    def configure_watcher(self, platform: str, settings: str, token: str) -> None:
        settings = re.sub("(?m)^VBCAST_NODE=.*", "VBCAST_NODE=127.0.0.1", settings).replace("=TOKEN", f"={token}")
        self.host.run(f"printf %s {shlex.quote(settings)} >/etc/txvbcast-watch/{platform}.env")

    def service(self, name: str, unit: str = "txvbcast@node1.service") -> str:
        """Return a property of a unit."""
        return self.host.run(f"systemctl show --value --property {name} {unit}").strip()

    def package_state(self) -> str:
        """Return the package's version and state."""
        return self.host.run("dpkg-query --show --showformat '${Version} ${db:Status-Status}' txvbcast")

    def assert_serves(self) -> None:
        """Check that the node is running and still has its data."""
        self.assertEqual(self.service("ActiveState"), "active")
        self.host.wait("vbcast kv get greeting | grep -x hello")
