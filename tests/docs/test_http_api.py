"""The HTTP API reference agrees with a real cluster."""

from __future__ import annotations

import http.client
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs
from twisted.trial import unittest

from tests.cluster.running import tolerate_stalls, wait_for_lowest_master
from tests.docs.pages import DOCS, blocks, rows
from txvbcast.api.http.problems import KINDS
from txvbcast.cli.local_cluster import LocalCluster
from txvbcast.config import EVENT_KINDS


@attrs.frozen
class Example:
    """A request and the answer that a page promises."""

    method: str
    target: str
    body: str
    status: str
    headers: Mapping[str, str]
    answer: str


def examples(page: str) -> list[Example]:
    """The requests and answers of a page, in order."""
    texts = blocks(page, "http")
    found = []
    for asked, answered in zip(texts[::2], texts[1::2], strict=True):
        line, _, body = asked.partition("\n")
        method, target = line.split()
        head, _, answer = answered.partition("\n\n")
        status, *headers = head.splitlines()
        found.append(
            Example(
                method, target, body.strip(), status, dict(each.split(": ") for each in headers), answer.rstrip("\n")
            )
        )
    return found


def alike(text: str) -> str:
    """A JSON document as one that differs only in numbers, results, disks and clusters has it too."""
    document = json.loads(text)
    for name in ("result_b64", "disk_id", "cluster_id"):
        if name in document:
            document[name] = ""
    return re.sub(r"[0-9]+(\.[0-9]+)?", "0", json.dumps(document, sort_keys=True))


def streamed(text: str) -> dict[str, set[str]]:
    """Per kind of event the names of its members."""
    documents = [json.loads(line[6:]) for line in text.splitlines() if line.startswith("data: ")]
    return {document["kind"]: set(document) for document in documents}


class HttpTests(unittest.SynchronousTestCase):
    """``docs/reference/http-api.md``."""

    def test_kinds(self) -> None:
        """Every kind of problem, with its status and title."""
        table = rows((DOCS / "reference/http-api.md").read_text(), "## What goes wrong")
        self.assertEqual({row[0]: (int(row[1]), row[2]) for row in table}, KINDS)

    def test_events(self) -> None:
        """Every kind that a hook can name."""
        kinds = [row[0].split(", ") for row in rows((DOCS / "reference/http-api.md").read_text(), "## Events")]
        self.assertEqual(sorted(kind for row in kinds for kind in row), sorted(EVENT_KINDS))

    def test_examples(self) -> None:
        """A cluster answers as the page says, but for numbers."""
        cluster = LocalCluster(Path(self.mktemp()).absolute(), 3, closed=True)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        assert cluster.credentials is not None
        self.tls = cluster.credentials.context
        cluster.wait("node 1 knows how far every node is", lambda: self.knows_all(cluster[1].status()))
        page = examples((DOCS / "reference/http-api.md").read_text())
        self.assertGreater(len(page), 15)
        for example in page:
            self.check(example, urlsplit(cluster[1].api.url))

    def knows_all(self, status: dict[str, Any] | None) -> bool:
        """Whether nothing is open any more."""
        return status is not None and all(member["applied"] is not None for member in status["members"])

    def check(self, example: Example, where: Any) -> None:
        """Ask, and compare."""
        connection = http.client.HTTPSConnection(where.hostname, where.port, timeout=20, context=self.tls)
        connection.request(example.method, example.target, example.body or None)
        response = connection.getresponse()
        body = response.read().decode()
        connection.close()
        said = f"{example.method} {example.target}: {response.status} {body}"
        self.assertEqual(f"{response.status} {response.reason}", example.status, said)
        for name, value in example.headers.items():
            self.assertEqual(alike(json.dumps([response.headers[name]])), alike(json.dumps([value])), said)
        kind = response.headers["Content-Type"]
        if kind == "text/event-stream":
            now = streamed(body)
            self.assertEqual({each: now[each] for each in streamed(example.answer)}, streamed(example.answer), said)
        elif "json" in kind:
            self.assertEqual(alike(body), alike(example.answer), said)
        else:
            self.assertEqual(body, example.answer, said)
