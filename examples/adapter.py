"""A custom adapter: creating NAME.maintenance in a directory announces an absence, and NAME.go is the response."""

from pathlib import Path

from twisted.internet.task import LoopingCall
from twisted.plugin import IPlugin
from zope.interface import implementer, provider

from txvbcast.interfaces import AdapterContext, Clearance, IChangeAdapter, IChangeAdapterFactory, IChangeSink


@provider(IPlugin, IChangeAdapterFactory)  # Twisted discovers the class, which is its own factory
@implementer(IChangeAdapter)
class Markers:
    plugin, kinds = "markers", ("custom",)

    @classmethod
    def make(cls, options: dict[str, str], surroundings: AdapterContext) -> Markers:
        return cls(Path(options.get("folder", "/run/maintenance")), surroundings)

    def __init__(self, folder: Path, surroundings: AdapterContext) -> None:
        self.folder, self.known, self.poller = folder, set[Path](), LoopingCall(self.poll)
        self.poller.clock = surroundings.reactor

    def start(self, sink: IChangeSink) -> None:
        self.sink = sink
        self.poller.start(1.0)

    def stop(self) -> None:
        self.poller.stop()

    def poll(self) -> None:
        try:
            markers = {path for path in self.folder.iterdir() if path.suffix == ".maintenance"}
        except OSError as error:
            self.sink.lost(f"{self.folder} cannot be read: {error.strerror}")
            return
        self.sink.connected(str(self.folder))
        began, ended, self.known = markers - self.known, self.known - markers, markers
        for path in began:
            go = self.sink.begin("custom", {"expected_s": 60}, path.name, True, extend=True)
            go.addCallback(self.allow, path)
        for path in ended:
            path.with_suffix(".go").unlink(missing_ok=True)
            self.sink.end(path.name, "done")

    def allow(self, go: Clearance, path: Path) -> None:  # the marker's creator waits for this file
        if path in self.known:
            path.with_suffix(".go").write_text("confirmed\n" if go.confirmed else f"not confirmed: {go.unsafe}\n")
