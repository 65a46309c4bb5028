"""Encode Prometheus metrics in small chunks, so that a scrape does not block the node."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

import attrs
from prometheus_client import CollectorRegistry, GCCollector, Metric, ProcessCollector
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

#: Number of samples to encode per reactor turn, which takes less than half a millisecond.
SAMPLES: Final = 100
#: The last line of an OpenMetrics response.
_END: Final = b"# EOF\n"

#: Returns the metric families for one scrape.
MetricsSource = Callable[[], Iterable[Metric]]


@attrs.frozen
class _Chunk(Collector):
    """A group of metric families that is encoded in one reactor turn."""

    families: Sequence[Metric]

    def collect(self) -> Sequence[Metric]:
        return self.families


class Exporter:
    """Renders the metrics of ``sources``, followed by those of the process.

    :param clock: used to yield to the reactor between chunks of a response.
    """

    def __init__(self, clock: IReactorTime, *sources: MetricsSource) -> None:
        process = CollectorRegistry()
        ProcessCollector(registry=process)
        GCCollector(registry=process)
        self._clock = clock
        self._sources = (*sources, process.collect)

    async def render(self, accepted: str) -> tuple[bytes, str]:
        """Return the encoded metrics and their content type, given the request's ``Accept`` header."""
        encode, kind = choose_encoder(accepted)
        text = bytearray()
        for chunk in _chunks(chain.from_iterable(source() for source in self._sources)):
            await deferLater(self._clock, 0.0)
            text = text.removesuffix(_END) + encode(chunk)
        return bytes(text), kind


def _chunks(families: Iterable[Metric]) -> Iterator[_Chunk]:
    """Group metric families into chunks of at least :data:`SAMPLES` samples.  The last chunk may be smaller."""
    waiting: list[Metric] = []
    for family in families:
        waiting.append(family)
        if sum(len(each.samples) for each in waiting) >= SAMPLES:
            yield _Chunk(waiting)
            waiting = []
    yield _Chunk(waiting)
