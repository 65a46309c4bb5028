"""Packaging: the Twisted plugin, the archives, pinned dependencies and the scripts."""

import ast
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from importlib.metadata import requires
from pathlib import Path

from packaging.metadata import Metadata
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from twisted.application.service import IServiceMaker
from twisted.plugin import getPlugins
from twisted.trial import unittest

from tests import ROOT
from tests.patience import WAIT_S
from tests.tiers import extended


def imported(path: Path) -> set[str]:
    """Return the modules and qualified names that a file imports."""
    names = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            names |= {f"{node.module}.{alias.name}" for alias in node.names}
    return names


class PluginTests(unittest.TestCase):
    """twistd must find ``vbcast`` even if txvbcast cannot be imported."""

    def test_twisted_finds_the_plugin(self) -> None:
        makers = [maker for maker in getPlugins(IServiceMaker) if maker.tapname == "vbcast"]
        self.assertEqual([maker.module for maker in makers], ["txvbcast.tap"])

    def test_plugin_does_not_import_txvbcast(self) -> None:
        path = ROOT / "twisted" / "plugins" / "txvbcast_plugin.py"
        self.assertEqual(imported(path), {"twisted.application.service.ServiceMaker"})

    def test_plugin_folders_are_not_packages(self) -> None:
        """An ``__init__.py`` there would hide or overwrite Twisted's own."""
        self.assertEqual(list((ROOT / "twisted").rglob("__init__.py")), [])


#: Patterns for the files that tests, tools and builds leave in the source tree.
LEFTOVERS = (
    ".git", ".venv", ".tools", "__pycache__", "dropin.cache", "build", "dist", "*.egg-info", "_trial_temp*",
    ".*_cache", ".hypothesis", "*.log", "*.pid",
)  # fmt: skip


def files_below(folder: Path) -> set[str]:
    """Return the relative paths of all files below ``folder``."""
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


@extended
class ArchiveTests(unittest.TestCase):
    timeout = 300

    def build(self, kind: str, source: Path) -> Path:
        """Build an sdist or a wheel from ``source``, and return its path."""
        target = Path(self.mktemp()).absolute()
        build = f"from setuptools.build_meta import build_{kind}; build_{kind}({str(target)!r})"
        made = subprocess.run([sys.executable, "-c", build], cwd=source, capture_output=True, text=True)
        self.assertEqual(made.returncode, 0, made.stdout + made.stderr)
        (archive,) = target.iterdir()
        return archive

    def test_sdist_has_all_sources_and_builds_a_complete_wheel(self) -> None:
        source, unpacked = Path(self.mktemp()), Path(self.mktemp())
        shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(*LEFTOVERS))
        expected = files_below(source)
        with tarfile.open(self.build("sdist", source)) as archive:
            archive.extractall(unpacked)
        (folder,) = unpacked.iterdir()
        made = {"PKG-INFO", "setup.cfg"}
        self.assertEqual({name for name in files_below(folder) if ".egg-info/" not in name}, expected | made)
        self.check_description(folder / "PKG-INFO")
        self.check_wheel(self.build("wheel", folder), expected)

    def check_wheel(self, wheel: Path, expected: set[str]) -> None:
        """Check that the wheel contains exactly the package and the plugin, and declares the command."""
        with zipfile.ZipFile(wheel) as archive:
            names = {name for name in archive.namelist() if ".dist-info/" not in name}
            (entry_points,) = (name for name in archive.namelist() if name.endswith("entry_points.txt"))
            self.assertIn("vbcast = txvbcast.cli.main:main", archive.read(entry_points).decode())
        self.assertEqual(names, {name for name in expected if name.startswith(("txvbcast/", "twisted/"))})

    def check_description(self, path: Path) -> None:
        """Check that the metadata is valid, and that the description has no relative links."""
        described = Metadata.from_email(path.read_bytes(), validate=True)
        self.assertEqual(described.description_content_type, "text/markdown")
        text = described.description or ""
        self.assertTrue(text.startswith("# txvbcast\n"))
        self.assertIn("| Running a cluster | ", text)
        links = re.findall(r"\]\(([^)]*)\)", text)
        self.assertEqual([link for link in links if not link.startswith(("https://", "http://"))], [])


def with_dependencies(wanted: Requirement) -> set[str]:
    """Return the names of an installed package and of all that it requires on the oldest supported Python."""
    names: set[str] = {canonicalize_name(wanted.name)}
    oldest = {"python_version": "3.14", "python_full_version": "3.14.0"}
    for each in map(Requirement, requires(wanted.name) or ()):
        if not each.marker or any(each.marker.evaluate({**oldest, "extra": extra}) for extra in {"", *wanted.extras}):
            names |= with_dependencies(each)
    return names


class PinsTests(unittest.TestCase):
    """requirements.txt must be consistent with pyproject.toml."""

    def setUp(self) -> None:
        self.project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        text = (ROOT / "requirements.txt").read_text().replace("\\\n", "")
        lines = [line.split(" --hash=sha256:") for line in text.splitlines() if not line.startswith("#")]
        pins = [(Requirement(pin), hashes) for pin, *hashes in lines]
        self.pins = {pin.name: str(pin.specifier) for pin, _ in pins}
        self.hashes = {pin.name: hashes for pin, hashes in pins}

    def test_every_dependency_is_pinned_within_its_range(self) -> None:
        pins = {canonicalize_name(name): version.removeprefix("==") for name, version in self.pins.items()}
        for text in [*self.project["dependencies"], *self.project["optional-dependencies"]["dev"]]:
            wanted = Requirement(text)
            self.assertIn(canonicalize_name(wanted.name), pins)
            self.assertTrue(wanted.specifier.contains(pins[canonicalize_name(wanted.name)]), text)

    def test_demo_installs_exactly_the_runtime_dependencies_and_the_build_backend(self) -> None:
        lines = (ROOT / "scripts/runtime-packages.txt").read_text().splitlines()
        needed = {name for text in self.project["dependencies"] for name in with_dependencies(Requirement(text))}
        self.assertEqual([line for line in lines if not line.startswith("#")], sorted({*needed, "setuptools"}))

    def test_every_requirement_is_an_exact_pin(self) -> None:
        for name, version in self.pins.items():
            self.assertRegex(f"{name}{version}", r"^[A-Za-z0-9._-]+==[0-9][0-9A-Za-z.]*$")
        self.assertNotIn("txvbcast", self.pins)

    def test_every_pin_has_sha256_hashes(self) -> None:
        for name, hashes in self.hashes.items():
            self.assertTrue(hashes, name)
            for found in hashes:
                self.assertRegex(found.strip(), "^[0-9a-f]{64}$")


class InstalledSimulatorTests(unittest.TestCase):
    """The wheel has everything below ``txvbcast/``, so the simulator's campaigns must stay out of that folder."""

    def test_package_has_only_the_simulator_modules_that_testing_imports(self) -> None:
        program = "import sys, txvbcast.testing; print(*sys.modules)"
        loaded = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True, timeout=WAIT_S).split()
        paths = [path.relative_to(ROOT).with_suffix("") for path in ROOT.glob("txvbcast/sim/**/*.py")]
        installed = {".".join(path.parts).removesuffix(".__init__") for path in paths}
        self.assertIn("txvbcast.sim.cluster", installed)
        self.assertEqual(installed - set(loaded), set())


class LayersTests(unittest.TestCase):
    """A layering rule that import contracts cannot express, because they treat Twisted as one module."""

    def test_simulator_does_not_import_the_reactor(self) -> None:
        for path in (*ROOT.glob("txvbcast/sim/**/*.py"), *ROOT.glob("tests/simulation/**/*.py")):
            self.assertNotIn("twisted.internet.reactor", imported(path), str(path))

    def test_reactor_import_inside_a_function_is_detected(self) -> None:
        path = Path(self.mktemp())
        path.write_text("def f():\n    from twisted.internet import reactor\n")
        self.assertIn("twisted.internet.reactor", imported(path))


STUB = """\
#!/usr/bin/env bash
# Stands in for the environment's python: prints the arguments of the test runner, and fails if they end in $FAILING.
case "$*" in
    "-m tests.runner"*) printf '<%s>' "$@"; echo; [ "${!#}" != "${FAILING:-}" ] ;;
esac
"""


class ScriptTests(unittest.TestCase):
    """scripts/test and .ci/run, with stubs for the programs that they run."""

    def setUp(self) -> None:
        self.root = Path(self.mktemp()).absolute() / "a checkout"
        shutil.copytree(ROOT / "scripts", self.root / "scripts")
        shutil.copytree(ROOT / ".ci", self.root / ".ci")
        for file in ("requirements.txt", "setup.py", "pyproject.toml"):
            shutil.copy(ROOT / file, self.root)
        stub = self.root / ".venv" / "bin" / "python"
        stub.parent.mkdir(parents=True)
        stub.write_text(STUB)
        stub.chmod(0o755)

    def run_script(self, *words: str, script: str = "scripts/test", failing: str = "") -> tuple[str, int]:
        """Return the script's output and exit status."""
        environment = {**os.environ, "FAILING": failing}
        ran = subprocess.run(
            [str(self.root / script), *words], env=environment, cwd="/", capture_output=True, text=True
        )
        return ran.stdout, ran.returncode

    def test_arguments_and_exit_status_are_passed_on(self) -> None:
        self.assertEqual(self.run_script("a b"), ("<-m><tests.runner><a b>\n", 0))
        self.assertEqual(self.run_script("a b", failing="a b")[1], 1)

    def test_ci_fails_if_the_tests_or_the_build_of_the_manual_fail(self) -> None:
        for name in ("apt-get", "apt-cache", "micromamba", "mkdir"):  # the test must not change the machine
            self.with_program(name, "exit 0")
        (self.root / "scripts/get-tools").write_text("#!/bin/sh\necho tools\n")
        (self.root / "scripts/docs").write_text('#!/bin/sh\n[ "$FAILING" != docs ]\n')
        stdout, status = self.run_script(script=".ci/run")
        tests = "<-m><tests.runner><--ci><--drop-root><--no-skips><--slowest><40>"
        self.assertEqual((stdout.splitlines()[-2:], status), (["tools", tests], 0))
        self.assertEqual(self.run_script(script=".ci/run", failing="40")[1], 1)
        self.assertEqual(self.run_script(script=".ci/run", failing="docs")[1], 1)

    def test_installs_only_when_something_changed(self) -> None:
        def installs() -> int:
            calls.write_text("")
            self.run_script()
            return len(re.findall("pip .*install", calls.read_text()))

        calls = self.root / "calls"
        stub = self.root / ".venv" / "bin" / "python"
        stub.write_text(STUB.replace("\ncase", f"\necho \"$*\" >>'{calls}'\ncase", 1))
        self.with_program("pkg-config", "exit 1")
        self.assertEqual([installs(), installs()], [2, 0])
        (self.root / "requirements.txt").write_text("attrs==1\n")
        self.assertEqual([installs(), installs()], [2, 0])
        self.with_program("pkg-config", "echo 9.8.7")
        self.assertEqual([installs(), installs()], [3, 0])

    def test_demo_installs_no_development_tools_and_the_tests_add_them(self) -> None:
        def installed_by(script: str) -> set[str]:
            pins.write_text("")
            self.run_script(script=script)
            return {"twisted", "mypy"} & set(re.findall(r"(?m)^(\S+)==.*\n +--hash", pins.read_text()))

        pins = self.root / "pins"
        record = f"""\ncase "$*" in *" -r "*) cat "${{!#}}" >'{pins}' ;; esac\ncase"""
        (self.root / ".venv/bin/python").write_text(STUB.replace("\ncase", record, 1))
        self.assertEqual(
            [installed_by(f"scripts/{name}") for name in ("demo", "demo", "test", "demo", "test")],
            [{"twisted"}, set(), {"twisted", "mypy"}, set(), set()],
        )

    def test_python_variable_selects_the_interpreter_without_a_fallback(self) -> None:
        shutil.rmtree(self.root / ".venv")
        chosen = self.root / "a python"
        environment = {**os.environ, "PYTHON": str(chosen)}
        command = [str(self.root / "scripts/test")]
        ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual(ran.returncode, 1)
        self.assertIn(f"is required; tried: {chosen}. Install it", ran.stderr)
        self.assertFalse((self.root / ".venv").exists())
        made = self.root / "made"
        chosen.write_text(f'#!/bin/sh\ncase "$*" in "-m venv"*) echo "$*" >"{made}"; exit 1 ;; esac\n')
        chosen.chmod(0o755)
        ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual((ran.returncode, made.read_text()), (1, f"-m venv --clear {self.root}/.venv\n"), ran.stderr)

    def with_program(self, name: str, script: str) -> None:
        """Put a shell script of that name first on the PATH."""
        folder = self.root / "bin"
        folder.mkdir(exist_ok=True)
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
        self.patch(os, "environ", {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"})

    def test_tests_still_run_if_libvirt_python_cannot_be_built(self) -> None:
        stub = self.root / ".venv" / "bin" / "python"
        stub.write_text(STUB.replace("\ncase", '\ncase "$*" in *libvirt-python==9.8.7*) exit 1 ;; esac\ncase', 1))
        self.with_program("pkg-config", "echo 9.8.7")
        self.assertEqual(self.run_script(), ("<-m><tests.runner>\n", 0))

    def test_scripts_are_executable(self) -> None:
        for name in ("scripts/test", "scripts/demo", "scripts/docs", "scripts/get-tools", ".ci/run"):
            self.assertTrue(os.access(ROOT / name, os.X_OK), name)
