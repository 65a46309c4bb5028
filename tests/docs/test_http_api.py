"""The HTTP API reference agrees with a real cluster."""

import http.client
import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs
from twisted.trial import unittest

from tests.cluster.forked import ForkedCluster
from tests.cluster.running import tolerate_stalls, wait_for_lowest_master
from tests.docs.pages import DOCS, blocks, rows
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.api.http.problems import KINDS
from txvbcast.config import EVENT_KINDS


@attrs.frozen
class Example:
    """A documented request and its expected response."""

    method: str
    target: str
    body: str
    status: str
    headers: Mapping[str, str]
    response: str
    request_headers: Mapping[str, str]


def examples(page: str) -> list[Example]:
    """Return the examples of a page, in order."""
    texts = blocks(page, "http")
    found = []
    for request, response in zip(texts[::2], texts[1::2], strict=True):
        request_head, _, body = request.partition("\n\n")
        line, *sent = request_head.splitlines()
        method, target = line.split()
        head, _, content = response.partition("\n\n")
        status, *headers = head.splitlines()
        found.append(
            Example(
                method,
                target,
                body.strip(),
                status,
                dict(each.split(": ") for each in headers),
                content.rstrip("\n"),
                dict(each.split(": ") for each in sent),
            )
        )
    return found


def normalized(text: str) -> str:
    """Return JSON text with the values that vary between runs blanked: numbers, lags, results and IDs."""
    document = json.loads(re.sub(r'"key_id": ?"[0-9a-f]{16}"', '"key_id": ""', text))
    for name in ("result_b64", "disk_id", "cluster_id"):
        if name in document:
            document[name] = ""
    for member in document.get("members", ()) if isinstance(document, dict) else ():
        if member.get("has_joined"):  # its lag is null until it has reported to a new master
            member["lag"] = member["lag"] or 0
    return re.sub(r"[0-9]+(\.[0-9]+)?", "0", json.dumps(document, sort_keys=True))


def unabridged(example: Example) -> str:
    """Return the JSON response of an example. That of the status shows only the first of three similar members."""
    if example.target != "/v1/status":
        return example.response
    status = json.loads(example.response)
    return json.dumps({**status, "members": status["members"] * 3})


def event_fields(text: str) -> dict[str, set[str]]:
    """Return the field names of each kind of event in a stream of server-sent events."""
    documents = [json.loads(line[6:]) for line in text.splitlines() if line.startswith("data: ")]
    return {document["kind"]: set(document) for document in documents}


class HttpTests(unittest.SynchronousTestCase):
    def test_error_table_lists_every_kind_with_status_and_title(self) -> None:
        table = rows((DOCS / "reference/http-api.md").read_text(), "## Errors")
        self.assertEqual({row[0]: (int(row[1]), row[2]) for row in table}, KINDS)

    def test_event_table_lists_every_event_kind(self) -> None:
        kinds = [row[0].split(", ") for row in rows((DOCS / "reference/http-api.md").read_text(), "## Events")]
        self.assertEqual(sorted(kind for row in kinds for kind in row), sorted(EVENT_KINDS))

    @extended
    def test_real_cluster_returns_the_documented_responses(self) -> None:
        cluster = ForkedCluster(Path(self.mktemp()).absolute(), 3, tls=True)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        assert cluster.credentials is not None
        self.tls = cluster.credentials.context
        cluster.wait("node 1 knows every member's progress", lambda: self.has_progress(cluster[1].status()))
        cluster.wait("the quota is in the log", lambda: cluster[1].status()["kv_stores"][0]["quota_bytes"])
        page = examples((DOCS / "reference/http-api.md").read_text())
        self.assertGreater(len(page), 15)
        for example in page:
            self.check(example, urlsplit(cluster[1].api.url))

    def has_progress(self, status: dict[str, Any] | None) -> bool:
        """Return whether the status has the applied seq of every member."""
        return status is not None and all(member["applied"] is not None for member in status["members"])

    def check(self, example: Example, where: Any) -> None:
        """Send an example's request, and compare the response with the documented one."""
        connection = http.client.HTTPSConnection(where.hostname, where.port, timeout=WAIT_S, context=self.tls)
        connection.request(example.method, example.target, example.body or None, example.request_headers)
        response = connection.getresponse()
        body = response.read().decode()
        connection.close()
        exchange = f"{example.method} {example.target}: {response.status} {body}"
        self.assertEqual(f"{response.status} {response.reason}", example.status, exchange)
        for name, value in example.headers.items():
            self.assertEqual(
                normalized(json.dumps([response.headers[name]])), normalized(json.dumps([value])), exchange
            )
        kind = response.headers["Content-Type"]
        if kind == "text/event-stream":
            now = event_fields(body)
            self.assertEqual(
                {each: now[each] for each in event_fields(example.response)}, event_fields(example.response), exchange
            )
        elif "json" in kind:
            self.assertEqual(normalized(body), normalized(unabridged(example)), exchange)
        else:
            self.assertEqual(body, example.response, exchange)
