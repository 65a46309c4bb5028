"""Check that the node which ``vbcast join --if-missing`` finds on a host is still a member of the token's cluster."""

from http import HTTPStatus

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.status_fields import complete
from txvbcast.cli.connection.signer import PROBE_S
from txvbcast.cli.output.status_text import fetch_from
from txvbcast.config import Config
from txvbcast.errors import ConfigError
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.security.expiry import new_key_advice

_JOIN_AGAIN = "run 'vbcast reset --yes' here, and join with a new token"


def check_still_member(config: Config, signer: str) -> None:
    """Ask a signer about the node with this configuration. No response, or an unclear one, passes the check.

    :param signer: the HTTP address of the signer.
    :raises ConfigError: if the signer is ready, and the node is not one of its members.
    """
    if finding := _finding(config, signer):
        raise ConfigError(
            f"this host already has a node, {config.file}, but the signer at {signer} {finding}. Nothing was changed"
        )


def _finding(config: Config, signer: str) -> str:
    """Return the evidence against the node's membership, with its causes and remedies, or an empty string."""
    files, node = config.security, f"node {config.node_id}"
    if files is None:
        return ""
    causes = f"If {node} was removed, or the cluster was restored or recovered without it, {_JOIN_AGAIN}"
    try:
        api = Api(f"https://{signer}", ClientCredentials(files.ca, files.cert, files.key))
        if api.readiness(PROBE_S) != HTTPStatus.OK:  # its member list may be outdated
            return ""
        status = complete(fetch_from(api, PROBE_S).to_json())
    except ConfigError:
        return ""
    except CommandError as failed:
        if failed.kind != "unauthenticated":
            return ""
        revoked = f"If only its key was revoked, {new_key_advice(config.node_id)}"
        return f"refuses its certificate: {node} is no longer a member, or its key is revoked. {causes}. {revoked}"
    if status["generation"] != config.generation:  # a restored cluster can give the same id to another host
        return (
            f"has cluster generation {status['generation']} instead of {config.generation}, so this {node} is not one "
            f"of its members. If the cluster was restored or recovered without this host, {_JOIN_AGAIN}. If the signer "
            "is the one that was left behind, use a token of the current cluster"
        )
    if all(each["node_id"] != config.node_id for each in status["members"]):
        return f"does not list {node} as a member. {causes}"
    return ""
