"""An adapter: the node is absent while a file NAME.maintenance exists in a folder, and NAME.go is its response."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from twisted.internet.task import LoopingCall
from twisted.plugin import IPlugin
from zope.interface import implementer, provider

from txvbcast.interfaces import AdapterContext, Clearance, IChangeAdapter, IChangeAdapterFactory, IChangeSink


@provider(IPlugin, IChangeAdapterFactory)
@implementer(IChangeAdapter)
class Markers:
    plugin = "markers"
    kinds = ("custom",)

    @classmethod
    def make(cls, options: Mapping[str, object], surroundings: AdapterContext) -> Markers:
        if unknown := options.keys() - {"folder"}:
            raise ValueError(f"{unknown.pop()}: unknown option; expected only folder")
        folder = options.get("folder")
        if not isinstance(folder, str):
            raise ValueError(f"folder: expected the path of a directory, got {folder!r}")
        return cls(Path(folder), surroundings.reactor)

    def __init__(self, folder: Path, reactor: Any) -> None:
        self.folder = folder
        self.known: set[Path] = set()
        self.poller = LoopingCall(self.poll)
        self.poller.clock = reactor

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
            go = self.sink.begin("custom", {}, path.name, holdable=True, hold_s=30, extend=True)
            go.addCallback(self.allow, path)
        for path in ended:
            path.with_suffix(".go").unlink(missing_ok=True)
            self.sink.end(path.name, "done")

    def allow(self, go: Clearance, path: Path) -> None:  # the marker's creator waits for this file
        if path in self.known:
            path.with_suffix(".go").write_text("confirmed\n" if go.confirmed else f"not confirmed: {go.unsafe}\n")
