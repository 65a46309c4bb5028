"""``vbcast support``: collect a diagnostic bundle for a bug report."""

import io
import json
import sys
import tarfile
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from importlib.metadata import version
from typing import IO, Any, Final

import attrs
import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.admin_client.status_fields import complete
from txvbcast.cli.atomic_file import atomic_write, output_name
from txvbcast.cli.diagnostics.doctor import of_machine, of_status
from txvbcast.cli.diagnostics.finding import Finding, lines
from txvbcast.cli.diagnostics.history_checks import of_history
from txvbcast.cli.output.status_text import others
from txvbcast.cli.session import CommandSession, node_command
from txvbcast.wire.status import NodeStatus

#: Number of nodes queried concurrently.
CONCURRENCY: Final = 8
#: Timeout for one node's report, which can be large.
REPORT_TIMEOUT_S: Final = 20.0
_FOLDER: Final = "txvbcast-support"
#: The fields of a node's report that are written as separate JSON files.
_DOCUMENTS: Final = ("versions", "settings", "status", "changes", "history")


@attrs.frozen
class NodeReport:
    """The diagnostic data collected from one node.

    :ivar node: the node's support document; empty if the request failed.
    :ivar metrics: the node's metrics, in Prometheus text format.
    :ivar failed: the error, if the request failed.
    """

    api: Api
    node: Mapping[str, Any] = attrs.field(factory=dict)
    metrics: bytes = b""
    failed: CommandError | None = None

    @property
    def reason(self) -> str:
        """The error message if the request failed, or an empty string."""
        return "" if self.failed is None else self.failed.message

    @property
    def status(self) -> NodeStatus:
        """The node's status. If the request failed, it is empty and its ``node_id`` is 0."""
        return complete(self.node.get("status"))


@click.command()
@click.argument("file", metavar="FILE")
@node_command
def support(session: CommandSession, file: str) -> None:
    """Write a diagnostic bundle for a bug report to FILE (.tar.gz), or to stdout (-).

    For each node, the bundle contains its versions, settings, status, events, absences, metrics, latest log lines and
    the findings of vbcast doctor. The other nodes are discovered automatically, and unreachable ones are listed with
    the reason. Requires the admin role.

    The bundle contains no values of keys, payloads, passwords, tokens, private keys or output of your own commands. It
    does contain names and addresses, so review it before you share it.
    """
    file = output_name(file)
    if file == "-" and (sys.stdout is None or sys.stdout.isatty()):
        raise click.UsageError("cannot write a binary bundle to a terminal: specify a FILE, or redirect stdout")
    reports = _gather(session.nodes.all)
    reached = [report for report in reports if report.node]
    if not reached and reports[0].failed is not None:
        raise reports[0].failed
    missing = _missing(reports)
    try:
        with nullcontext(sys.stdout.buffer) if file == "-" else atomic_write(file) as opened:
            _write(opened, reached, missing)
            opened.flush()
    except OSError as error:
        raise CommandError(
            "output-failed", f"cannot write {file!r}: {error.strerror}", code=ExitCode.OUTPUT_FAILED
        ) from error
    nodes = [_name(report) for report in reached]
    summary = [
        f"Wrote {'stdout' if file == '-' else file} with diagnostics from {', '.join(nodes)}.",
        *(f"Not included: {who}: {why}" for who, why in missing.items()),
    ]
    if file == "-":
        click.echo("\n".join(summary), err=True)
    else:
        session.emit({"file": file, "nodes": nodes, "missing": missing}, "\n".join(summary))


def _gather(named: Sequence[Api]) -> list[NodeReport]:
    """Collect a diagnostic report from each given node, and from the other members that their statuses list."""
    reports = _fetch_all(named)
    found = {node_id: api for report in reports for node_id, api in others(report.api, report.status).items()}
    reported = {report.status["node_id"] for report in reports}
    asked = {report.api.url for report in reports}
    reports += _fetch_all([api for node_id, api in found.items() if node_id not in reported and api.url not in asked])
    return list({report.status["node_id"] or report.api.url: report for report in reports}.values())


def _fetch_all(apis: Sequence[Api]) -> list[NodeReport]:
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        return list(pool.map(_fetch, apis))


def _fetch(api: Api) -> NodeReport:
    try:
        response = api.get("/v1/support", wait_s=REPORT_TIMEOUT_S)
        for name in ("status", "history"):
            response.field(name, dict)
        return NodeReport(api, response.to_json(), api.get("/metrics").content)
    except CommandError as failed:
        return NodeReport(api, failed=failed)


def _name(report: NodeReport) -> str:
    return f"node {report.status['node_id']}"


def _missing(reports: Iterable[NodeReport]) -> dict[str, str]:
    """Return the reason why each unreachable address or member is missing from the diagnostic bundle."""
    documents = [report.status for report in reports]
    members = {member["node_id"] for document in documents for member in document["members"]}
    silent = members - {document["node_id"] for document in documents}
    return {
        **{report.api.url: report.reason for report in reports if not report.node},
        **{f"node {node_id}": "no response" for node_id in sorted(silent)},
    }


def _write(file: IO[bytes], reports: Sequence[NodeReport], missing: Mapping[str, str]) -> None:
    with tarfile.open(fileobj=file, mode="w:gz") as archive:
        for name, content in _files(reports, missing):
            entry = tarfile.TarInfo(f"{_FOLDER}/{name}")
            entry.size, entry.mtime = len(content), int(time.time())
            archive.addfile(entry, io.BytesIO(content))


def _files(reports: Sequence[NodeReport], missing: Mapping[str, str]) -> Iterator[tuple[str, bytes]]:
    about = {
        "written": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "txvbcast": version("txvbcast"),
        "nodes": {_name(report): report.api.url for report in reports},
        "missing": dict(missing),
    }
    yield "about.json", _json(about)
    yield "this-machine.txt", _findings(of_machine())
    for report in reports:
        folder = _name(report).replace(" ", "")
        yield from ((f"{folder}/{name}", content) for name, content in _files_of(report))


def _files_of(report: NodeReport) -> Iterator[tuple[str, bytes]]:
    node = report.node
    for name in _DOCUMENTS:
        yield f"{name}.json", _json(node.get(name))
    yield "events.jsonl", "".join(f"{json.dumps(event)}\n" for event in node.get("events", ())).encode()
    yield "log.txt", "".join(f"{line}\n" for line in node.get("log", ())).encode()
    yield "metrics.txt", report.metrics
    history = ApiResponse(report.api.url, {}, _json(node["history"]), changes=False)
    yield "doctor.txt", _findings(of_status(report.api.url, report.status) + of_history(lambda: history))


def _json(document: object) -> bytes:
    return f"{json.dumps(document, indent=1)}\n".encode()


def _findings(findings: Iterable[Finding]) -> bytes:
    return "".join(f"{line}\n" for finding in findings for line in lines(finding)).encode()
