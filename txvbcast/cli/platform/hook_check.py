"""Find out whether the freeze hook reaches the running nodes, without announcing anything."""

import os
import subprocess
from collections.abc import Mapping
from typing import Final

import attrs

from txvbcast.admin_client.local_node import node_owners
from txvbcast.admin_client.local_trust import ACCOUNT_VARIABLE, is_node_account, is_trusted, user_name
from txvbcast.cli.absences.freeze_hook import REACHED
from txvbcast.cli.absences.installation import own_program
from txvbcast.cli.platform.guest_agents import RUN_SETUP
from txvbcast.cli.platform.hook_script import HookScript
from txvbcast.cli.platform.machine import Machine
from txvbcast.config import Config

_TIMEOUT_S: Final = 120.0
#: A guest agent has none of the caller's variables, such as ``SUDO_UID``.
_AGENT_ENVIRONMENT: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"}


@attrs.frozen
class HookCheck:
    """The result of checking the hook.

    :ivar passed: whether the hook has run and reached every node.
    :ivar remedy: what to do because it misses a node, or an empty string.
    """

    passed: bool = False
    remedy: str = ""


def nodes_to_reach(config: Config | None) -> dict[str, int]:
    """Return the address and user ID of the configured node, if it is running.

    Without a configuration, return those of this machine's trusted nodes or, if there are none, of all its nodes.
    """
    if config is not None:
        return node_owners(config.listen.http.host, config.listen.http.port)
    found = node_owners()
    return {address: uid for address, uid in found.items() if is_trusted(uid)} or found


def check_hook(machine: Machine, path: str, nodes: Mapping[str, int], has_run: bool) -> HookCheck:
    """Check that the script at ``path`` trusts the users of ``nodes``, and run it if that is possible and harmless.

    :param has_run: whether the hook has announced before. That settles it for a user's own script.
    """
    text = machine.read(path)
    script = HookScript.parse(text)
    strangers = {uid for uid in nodes.values() if uid and not is_node_account(uid)}
    if script is None:
        if has_run or not strangers or ACCOUNT_VARIABLE in text:
            return HookCheck()
        return HookCheck(remedy=f"set {ACCOUNT_VARIABLE}={user_name(min(strangers))} for 'vbcast hook' in {path}")
    if strangers - {script.account, script.owner}:
        return HookCheck(remedy=RUN_SETUP)
    # An edited or unknown script may announce or have other effects, and an image may name any program.
    is_known = text in (script.text, script.outdated_text) and (machine.is_live or script.program == own_program())
    can_run = bool(nodes) and is_known and os.geteuid() in (0, script.owner)
    if can_run:
        problem = _run(script, nodes)
    else:  # a node's local socket authenticates only root and the node's own user
        problem = "another user runs the node" if script.owner and set(nodes.values()) - {script.owner} else ""
    if not problem:
        return HookCheck(passed=can_run)
    advice = "repair that"
    if script.owner:
        advice = f"it runs as {user_name(script.owner)}, who owns the installation; install txvbcast as root"
    return HookCheck(remedy=f"the hook does not reach the node ({problem}); {advice}, and {RUN_SETUP}")


def _run(script: HookScript, nodes: Mapping[str, int]) -> str:
    """Run the script as a guest agent would, and return why it misses a node, or an empty string."""
    command = ["/bin/sh", "-c", script.text, "hook", "check", *nodes]
    try:
        done = subprocess.run(
            command, input=b"", capture_output=True, env=_AGENT_ENVIRONMENT, timeout=_TIMEOUT_S, start_new_session=True
        )
    except subprocess.TimeoutExpired:
        return f"it did not finish within {_TIMEOUT_S:g} s"
    if all(f"{REACHED} http://{each}".encode() in done.stdout.splitlines() for each in nodes):
        return ""
    return done.stderr.decode(errors="replace").strip().rpartition("\n")[2] or "it printed nothing"
