"""Find the tests in the downloaded sources, and compile them with the adapters.

The sources stay as Debian ships them: Go's ``-overlay`` option substitutes the files that differ.
"""

import json
import os
import re
import subprocess
from pathlib import Path, PurePath
from typing import Final

import attrs

_ADAPTERS: Final = Path(__file__).parent / "adapters"
_APISERVER: Final = "k8s.io/apiserver/pkg"
_INTEGRATION: Final = "go.etcd.io/etcd/tests/integration"


class SetupError(Exception):
    """The suites cannot be downloaded, built or run on this machine."""


@attrs.frozen
class Suite:
    """The tests in the ``files`` below a ``directory`` of Go's source tree."""

    name: str
    debian_package: str
    directory: str
    files: tuple[str, ...]


SUITES: Final = (
    Suite(
        "kubernetes", "golang-k8s-apiserver-dev", f"{_APISERVER}/storage", ("etcd3/*_test.go", "cacher/cacher_test.go")
    ),
    Suite("etcd", "golang-etcd-server-dev", _INTEGRATION, ("**/*_test.go",)),
)

#: The path of each adapter in Go's source tree.
_ADDED: Final = {
    "control.go": "txvbcast/control/control.go",
    "kubernetes.go": f"{_APISERVER}/storage/etcd3/testserver/test_server.go",
    "etcd.go": f"{_INTEGRATION}/remote.go",
}

_AUTH_BY_RESTART: Final = (
    r"return clientv3\.New\(cfg\)",
    r"cfg.DialOptions = append(cfg.DialOptions, withAuthByRestart); \g<0>",
)
#: Substitutions that connect etcd's test framework to ``adapters/etcd.go``. No test function is edited.
_EDITS: Final = {
    f"{_INTEGRATION}/cluster.go": (
        (r"^(\ts +)\*etcdserver\.EtcdServer", r"\1*remote"),
        (r"\bm\.s(?=[,)])", "m.s.EtcdServer"),
        (r"^(func \((?:m \*member|c \*cluster)\) )(Launch|WaitOK|WaitStarted|waitLeader)\(", r"\1replaced\2("),
        (r"^(\ttickDuration +=) 10 ", r"\1 40 "),  # ten ticks are the members' election timeout
        (r'strings\.Split\(l, " "\)\[1\]', r'strings.TrimSuffix(\g<0>, ".0")'),  # tests compare metrics as text
    ),
    f"{_INTEGRATION}/cluster_test.go": ((r"^func (clusterMustProgress)\(", r"func replaced\1("),),
    f"{_INTEGRATION}/testing.go": (
        (r't\.Fatal\("already in test context.*', "return"),  # three tests call their set-up twice
        _AUTH_BY_RESTART,
    ),
    f"{_INTEGRATION}/cluster_direct.go": (_AUTH_BY_RESTART,),
}

#: Tests of etcd's internals that do not compile here.
_REMOVED: Final = (f"{_INTEGRATION}/hashkv_test.go", f"{_INTEGRATION}/tracing_test.go")

#: Large libraries that take longer to optimize than to run.
_UNOPTIMIZED: Final = (
    "k8s.io",
    "sigs.k8s.io",
    "go.etcd.io",
    "github.com/gogo",
    "github.com/google/gnostic-models",
    "github.com/json-iterator",
    *(f"go.opentelemetry.io/{name}" for name in ("contrib", "otel/exporters", "otel/sdk", "proto")),
)


@attrs.frozen
class GoPackage:
    """A directory of tests, with a name such as ``etcd/clientv3``, and the program that it compiles to."""

    name: str
    directory: Path
    binary: Path


@attrs.frozen
class GoTest:
    """A top-level test function."""

    package: GoPackage
    function: str

    @property
    def name(self) -> str:
        return f"{self.package.name}/{self.function}"


@attrs.frozen
class Sources:
    """The directory that ``scripts/get-tools upstream`` has filled."""

    directory: Path

    @property
    def etcd(self) -> Path:
        return self.directory / "root/usr/bin/etcd"

    @property
    def _tree(self) -> Path:
        return self.directory / "root/usr/share/gocode/src"

    def version(self, suite: Suite) -> str:
        """Return the version of a suite's Debian package."""
        lines = (self.directory / "versions").read_text().splitlines()
        return dict(line.split() for line in lines)[suite.debian_package]

    def tests(self, suite: Suite) -> list[GoTest]:
        """Return all tests of a suite, including those that are left out."""
        top, found = self._tree / suite.directory, []
        for pattern in suite.files:
            paths = sorted(top.glob(pattern))
            if not paths:
                raise SetupError(f"{top} has no {pattern}; adapt tests/upstream/suites.py to this version")
            for path in paths:
                name = str(PurePath(suite.name, path.parent.relative_to(top)))
                package = GoPackage(name, path.parent, self.directory / "bin" / f"{name}.test")
                functions = re.findall(r"^func (Test\w*)\(\w+ \*testing\.T\)", path.read_text(), re.MULTILINE)
                found += [GoTest(package, function) for function in functions]
        return found

    def build(self, package: GoPackage) -> None:
        """Compile a package's tests, as far as Go's cache lacks them."""
        go_root = max(self.directory.glob("root/usr/lib/go-1.*"))
        environment = {
            "GOROOT": str(go_root),
            "GOPATH": str(self._tree.parent),
            "GOCACHE": str(self.directory / "cache"),
            "GO111MODULE": "off",
            "GOTOOLCHAIN": "local",
            "CGO_ENABLED": "0",
        }
        command = [
            *(f"{go_root}/bin/go", "test", "-c", f"-o={package.binary}", f"-overlay={self._write_overlay()}"),
            *("-vet=off", "-ldflags=-s", "-gcflags=all=-dwarf=false"),
            *(f"-gcflags={prefix}/...=-N -l -dwarf=false" for prefix in _UNOPTIMIZED),
        ]
        if subprocess.call(command, cwd=package.directory, env=os.environ | environment):
            raise SetupError(f"{package.name} does not compile; adapt tests/upstream/adapters to this version")

    def _write_overlay(self) -> Path:
        overlay = self.directory / "overlay"
        overlay.mkdir(exist_ok=True)
        files = {self._tree / path: str(_ADAPTERS / name) for name, path in _ADDED.items()}
        files |= {self._tree / path: "" for path in _REMOVED}
        # The tests use one file of this package. The others import every API group, which is slow to compile.
        flow_control = self._tree.glob(f"{_APISERVER}/util/flowcontrol/*.go")
        files |= {path: "" for path in flow_control if path.name != "apf_context.go"}
        for path, edits in _EDITS.items():
            copy = overlay / PurePath(path).name
            copy.write_text(_edited(self._tree / path, edits))
            files[self._tree / path] = str(copy)
        index = overlay / "overlay.json"
        index.write_text(json.dumps({"Replace": {str(path): source for path, source in files.items()}}))
        return index


def _edited(path: Path, edits: tuple[tuple[str, str], ...]) -> str:
    text = path.read_text() if path.exists() else ""
    for pattern, replacement in edits:
        text, count = re.subn(pattern, replacement, text, flags=re.MULTILINE)
        if not count:
            raise SetupError(f"{path} has no match for {pattern}; adapt tests/upstream/suites.py to this version")
    return text
