"""``vbcast support``: one file for whoever is to find a fault."""

from __future__ import annotations

import io
import json
import tarfile
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from typing import IO, Any, Final

import attrs
import click

from txvbcast.cli.atomic_file import whole_file
from txvbcast.cli.doctor import Finding, lines, of_history, of_machine, of_status
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.http_client import Api, ApiResponse
from txvbcast.cli.session import CommandSession, node_command
from txvbcast.cli.status_text import others

#: Nodes that are asked at once.
AT_ONCE: Final = 8
#: How long one may take: it has a lot to say.
ANSWER_S: Final = 20.0
_FOLDER: Final = "txvbcast-support"
#: What of a node's answer becomes a file of its own.
_DOCUMENTS: Final = ("versions", "settings", "status", "changes", "history")


@attrs.frozen
class NodeReport:
    """What a node has said.

    :ivar node: its document, empty if it ``failed``; metrics: for Prometheus.
    """

    api: Api
    node: Mapping[str, Any] = attrs.field(factory=dict)
    metrics: bytes = b""
    failed: CommandError | None = None

    @property
    def reason(self) -> str:
        """Why there is no document."""
        return "" if self.failed is None else self.failed.message

    @property
    def status(self) -> dict[str, Any]:
        """Of the node; empty if it could not be had."""
        status: dict[str, Any] = self.node.get("status", {})
        return status


@click.command(short_help="Write what others need to find a fault to a file.")
@click.argument("file", metavar="FILE")
@node_command
def support(session: CommandSession, file: str) -> None:
    """Write to FILE (.tar.gz) what somebody else needs to know of the cluster to find a fault.

    \b
    Of each node: its versions, settings, status, events, absences, metrics, the last lines of its log, and
    what vbcast doctor finds. The other nodes are found by themselves; one that cannot be reached is named
    with the reason. Name yourself as an administrator.

    It has no keys' values, payloads, passwords, tokens and private keys, nor what programs of yours have printed. It
    has names and addresses. Look through it before you pass it on.
    """
    reports = _gather(session.nodes.all)
    reached = [report for report in reports if report.node]
    if not reached and reports[0].failed is not None:
        raise reports[0].failed
    missing = _missing(reports)
    try:
        with whole_file(file) as opened:
            _write(opened, reached, missing)
    except OSError as error:
        raise CommandError(
            "output-failed", f"cannot write {file!r}: {error.strerror}", code=ExitCode.OUTPUT_FAILED
        ) from error
    nodes = [_name(report) for report in reached]
    said = [
        f"{file} has what is known of {', '.join(nodes)}.",
        *(f"Not in it: {who}: {why}" for who, why in missing.items()),
    ]
    session.emit({"file": file, "nodes": nodes, "missing": missing}, "\n".join(said))


def _gather(named: Sequence[Api]) -> list[NodeReport]:
    """What the nodes say, one report for each: of those that are named, and of others that these know."""
    reports = _ask_all(named)
    found = {node_id: api for report in reports for node_id, api in others(report.api, report.status).items()}
    heard = {report.status.get("node_id") for report in reports}
    asked = {report.api.url for report in reports}
    reports += _ask_all([api for node_id, api in found.items() if node_id not in heard and api.url not in asked])
    return list({report.status.get("node_id", report.api.url): report for report in reports}.values())


def _ask_all(apis: Sequence[Api]) -> list[NodeReport]:
    with ThreadPoolExecutor(AT_ONCE) as pool:
        return list(pool.map(_ask, apis))


def _ask(api: Api) -> NodeReport:
    try:
        answer = api.get("/v1/support", wait_s=ANSWER_S)
        for name in ("status", "history"):
            answer.field(name, dict)
        return NodeReport(api, answer.to_json(), api.get("/metrics").content)
    except CommandError as failed:
        return NodeReport(api, failed=failed)


def _name(report: NodeReport) -> str:
    return f"node {report.status.get('node_id')}"


def _missing(reports: Iterable[NodeReport]) -> dict[str, str]:
    """Why something is not in the file: addresses that were of no use, and members of which there is nothing."""
    documents = [report.status for report in reports]
    members = {member.get("node_id") for document in documents for member in document.get("members") or ()}
    unheard = members - {document.get("node_id") for document in documents}
    return {
        **{report.api.url: report.reason for report in reports if not report.node},
        **{f"node {node_id}": "it has not answered" for node_id in sorted(unheard)},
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
