"""The platform of a node's machine, as ``vbcast create``, ``join`` and ``doctor`` report it."""

from collections.abc import Callable
from urllib.parse import urlsplit

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.local_node import node_owners
from txvbcast.admin_client.local_tcp import is_own_address
from txvbcast.cli.platform.coverage import Report, configured_adapters, report, running_adapters
from txvbcast.cli.platform.hook_check import nodes_to_reach
from txvbcast.cli.platform.machine import Machine
from txvbcast.cli.platform.setup import apply, setup_steps
from txvbcast.config import Config
from txvbcast.config.file import load
from txvbcast.errors import ConfigError
from txvbcast.runtime.text import printable
from txvbcast.wire.status import NodeStatus


def is_local(api: Api) -> bool:
    """Return whether a node runs on this machine, so that the local files describe its platform."""
    return is_own_address(urlsplit(api.url).hostname or "")


def of_running_node(machine: Machine, api: Api, status: NodeStatus) -> Report:
    """Return the report for a node that is running on ``machine``."""
    try:
        absences = api.get("/v1/inactive/history").objects("absences")
    except CommandError:
        absences = []
    own = [each for each in absences if each.get("member") == status["node_id"]]
    url = urlsplit(api.url)
    return report(machine, running_adapters(status), own, node_owners(url.hostname or "", url.port or 0))


def of_new_node(config: Config, set_up: bool, say: Callable[[str], object]) -> dict[str, object]:
    """Describe the platform of a newly installed node through ``say``, and return the same as a JSON object.

    :param set_up: whether to run ``vbcast platform setup`` first.
    :raises ConfigError: if the set-up fails.
    """
    assert config.file is not None
    machine = Machine()
    try:
        steps = setup_steps(machine, config) if set_up else []
        apply(steps, lambda step: say(printable(f"Done: {step.text}")))
    except (ConfigError, CommandError) as error:
        raise ConfigError(f"the node is installed, but: {error}; then run 'vbcast platform setup'") from error
    found = report(machine, configured_adapters(load(config.file) if steps else config), nodes=nodes_to_reach(config))
    say(f"Platform: {found.brief}." + (f"\n{found.advice[0].upper()}{found.advice[1:]}." if found.advice else ""))
    return {**found.to_json(), "changes": [step.text for step in steps]}
