"""Announce an absence over HTTP, to a node of any version."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api, ApiResponse

#: The fields of ``POST /v1/inactive`` that nodes before version 0.4.0 reject.
NEWER_FIELDS = ("keep_vote", "during_copies", "on_timeout")


def post_announcement(api: Api, body: Mapping[str, Any], wait_s: float | None) -> ApiResponse:
    """Send ``POST /v1/inactive``, and repeat it without :data:`NEWER_FIELDS` if the node does not know them.

    :param wait_s: the time that the node may take.
    :raises CommandError: as for :meth:`Api.send`.
    """
    changes = not body.get("dry_run")
    try:
        return api.send("POST", "/v1/inactive", body=body, wait_s=wait_s, changes=changes)
    except CommandError as failed:
        if failed.kind != "bad-request" or failed.document.get("field") not in NEWER_FIELDS:
            raise
    known = {name: value for name, value in body.items() if name not in NEWER_FIELDS}
    return api.send("POST", "/v1/inactive", body=known, wait_s=wait_s, changes=changes)
