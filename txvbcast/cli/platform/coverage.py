"""Work out which kinds of pause will be announced on a machine, and what to do about the others."""

from collections.abc import Iterator, Mapping, Sequence
from importlib.util import find_spec
from typing import Any, Final

import attrs

from txvbcast.admin_client.status_fields import outcome_of
from txvbcast.cli.absences.freeze_hook import SOURCE
from txvbcast.cli.platform.guest_agents import (
    MANUAL,
    RUN_SETUP,
    QemuAgent,
    agent_of,
    cloud_script,
    script_advice,
    selinux_advice,
)
from txvbcast.cli.platform.hook_check import HookCheck, check_hook
from txvbcast.cli.platform.hook_script import SETUP
from txvbcast.cli.platform.machine import Machine, Platform
from txvbcast.config import Config
from txvbcast.config.own_kinds import own_kinds
from txvbcast.wire.absence_sources import parse_source
from txvbcast.wire.status import NodeStatus

YES, BEST_EFFORT, PARTLY, NO, NOT_APPLICABLE = "yes", "best effort", "partly", "no", "not applicable"
BACKUPS, SNAPSHOTS, MIGRATIONS, REBOOTS = "backups", "snapshots", "migrations", "reboots"
#: The evidence that a source works. A tested hook has reached the node, but was not run by the platform.
INSTALLED, TESTED, SEEN = "installed", "installed and tested", "seen working"

#: The kinds of VM change that belong to each pause. A backup is a VM snapshot that the freeze hook announces.
_KINDS: Final = {
    BACKUPS: (),
    SNAPSHOTS: ("snapshot",),
    MIGRATIONS: ("migrate_out", "migrate_in"),
    REBOOTS: ("reboot",),
}
#: How well each built-in adapter covers each pause. Other adapters count as best effort for their kinds.
_ADAPTERS: Final[Mapping[str, Mapping[str, str]]] = {
    "azure": {MIGRATIONS: YES, REBOOTS: PARTLY},
    "gce": {MIGRATIONS: YES},
    "aws": {REBOOTS: PARTLY},
    "vmware": {MIGRATIONS: YES},
    "logind": {REBOOTS: YES},
    "proxmox": {SNAPSHOTS: BEST_EFFORT, MIGRATIONS: BEST_EFFORT},
    "vcenter": {SNAPSHOTS: BEST_EFFORT, MIGRATIONS: BEST_EFFORT},
    "kubevirt": {MIGRATIONS: BEST_EFFORT},
    "libvirt": {SNAPSHOTS: BEST_EFFORT, MIGRATIONS: BEST_EFFORT},
    "qmp": {SNAPSHOTS: BEST_EFFORT, MIGRATIONS: BEST_EFFORT},
    "cgroup": {},
}
#: The adapter of each platform that needs no credential, and the one for its management API.
_GUEST_ADAPTER: Final = {Platform.AZURE: "azure", Platform.GCE: "gce", Platform.AWS: "aws", Platform.VMWARE: "vmware"}
_API_ADAPTER: Final = {
    Platform.QEMU: "proxmox",
    Platform.PROXMOX: "proxmox",
    Platform.VMWARE: "vcenter",
    Platform.KUBEVIRT: "kubevirt",
}
_FOR_REMOVALS: Final = "removing the VM snapshot runs no hook; run 'vbcast watch vcenter' (docs/adapters/vcenter.md)"
_FROM_HOST: Final = f"wrap the operation in 'vbcast inactive run --member'; see {MANUAL}"
_ON_LIBVIRT: Final = "on libvirt, run 'vbcast watch libvirt' on each hypervisor (docs/adapters/libvirt.md)"
_UNSEEN: Final = "a watcher that already runs may be invisible from this guest"


@attrs.frozen
class AdapterView:
    """An adapter of the node.

    :ivar kinds: the kinds of VM change that it reports, or None if they are not restricted.
    :ivar problem: why it is not connected, or an empty string.
    :ivar own_kinds: the only kinds that it can announce for this node, or None if there is no such limit.
    """

    plugin: str
    kinds: Sequence[str] | None = None
    problem: str = ""
    own_kinds: Sequence[str] | None = None

    def covers(self, pause: str) -> str:
        """Return how well the adapter covers a pause while it is connected."""
        kinds = ("freeze",) if (self.plugin, pause) == ("azure", MIGRATIONS) else _KINDS[pause]
        kinds = tuple(kind for kind in kinds if self.own_kinds is None or kind in self.own_kinds)
        if not any(self.kinds is None or kind in self.kinds for kind in kinds) or self.plugin == "pause":
            return NO
        return _ADAPTERS[self.plugin].get(pause, NO) if self.plugin in _ADAPTERS else BEST_EFFORT


def configured_adapters(config: Config) -> list[AdapterView]:
    """Return the adapters in a node's configuration."""
    name = config.node_name
    return [AdapterView(each.plugin, each.kinds or None, own_kinds=own_kinds(each, name)) for each in config.adapters]


def running_adapters(status: NodeStatus) -> list[AdapterView]:
    """Return the adapters of a running node."""
    return [
        AdapterView(_plugin_of(each["adapter"]), each["kinds"], each["problem"], each["own_kinds"])
        for each in status["adapters"]
    ]


def _plugin_of(adapter: str) -> str:
    """Return an adapter's plugin. Further instances of a plugin have a number in their name."""
    return adapter.rstrip("0123456789").removesuffix("-")


@attrs.frozen
class Coverage:
    """Whether one kind of pause will be announced.

    :ivar announced: ``yes``, ``best effort``, ``partly``, ``no`` or ``not applicable``.
    :ivar by: the hook or adapter that announces it.
    :ivar remedy: what to do for better coverage.
    :ivar last: the Unix time of the latest announcement.
    :ivar evidence: ``installed``, ``installed and tested`` or ``seen working``, or empty if nothing announces it.
    """

    pause: str
    announced: str
    by: str = ""
    remedy: str = ""
    last: float | None = None
    evidence: str = ""

    @property
    def verdict(self) -> str:
        """The coverage for display, which claims no more than the evidence."""
        if self.announced == YES:
            return self.evidence
        return f"{self.announced} ({self.evidence})" if self.evidence else self.announced


@attrs.frozen
class Report:
    """A machine's platform, and the coverage of each kind of pause."""

    platform: Platform
    pauses: Sequence[Coverage]

    def to_json(self) -> dict[str, object]:
        """Return the report as a JSON object."""
        pauses = [attrs.asdict(each) for each in self.pauses]
        return {"platform": self.platform.name.lower(), "name": self.platform.value, "pauses": pauses}

    @property
    def announces_any(self) -> bool:
        """Whether anything gives the node advance notice."""
        return any(each.by for each in self.pauses)

    @property
    def needs_setup(self) -> bool:
        """Whether ``vbcast platform setup`` would announce more."""
        return any(each.remedy == RUN_SETUP for each in self.pauses)

    @property
    def has_gap(self) -> bool:
        """Whether the set-up is incomplete, or a VM has a kind of pause that could be announced and is not."""
        is_vm = self.platform not in (Platform.NONE, Platform.CONTAINER)
        return self.needs_setup or is_vm and any(each.announced == NO and each.remedy for each in self.pauses)

    @property
    def brief(self) -> str:
        """The platform and the coverage, in one line."""
        groups: dict[str, list[str]] = {}
        for announced in (YES, BEST_EFFORT, PARTLY, NO):
            for each in self.pauses:
                if each.announced == announced:
                    groups.setdefault("not announced" if announced == NO else each.verdict, []).append(each.pause)
        return "; ".join([self.platform.value, *(f"{label}: {', '.join(each)}" for label, each in groups.items())])

    @property
    def advice(self) -> str:
        """The next command to run, or an empty string if nothing can be improved."""
        if self.needs_setup:
            return f"run '{SETUP}' to have pauses announced"
        return "'vbcast platform' shows the remedies" if any(each.remedy for each in self.pauses) else ""


def wanted_adapters(machine: Machine) -> list[str]:
    """Return the adapters that need no credential and can work on a machine."""
    platform = machine.platform()
    plugins = [*filter(None, [_GUEST_ADAPTER.get(platform)]), "logind"]
    return [plugin for plugin in plugins if not _missing(machine, plugin)]


def _missing(machine: Machine, plugin: str) -> str:
    """Return the software that an adapter needs and the machine lacks, or an empty string."""
    if plugin == "vmware":
        return "" if machine.has_program("vmtoolsd") else "open-vm-tools"
    if plugin != "logind":
        return ""
    needs = {
        "systemd": machine.has("/usr/lib/systemd/systemd-logind", "/lib/systemd/systemd-logind"),
        "dbus": machine.has_program("dbus-daemon") or machine.has_program("dbus-broker"),
        "polkitd": machine.has("/usr/lib/polkit-1/polkitd", "/usr/libexec/polkitd", "/usr/lib/policykit-1/polkitd"),
        "txvbcast[logind]": find_spec("jeepney") is not None,
    }
    return " and ".join(name for name, is_present in needs.items() if not is_present)


def report(
    machine: Machine,
    adapters: Sequence[AdapterView],
    absences: Sequence[Mapping[str, Any]] = (),
    nodes: Mapping[str, int] | None = None,
) -> Report:
    """Return the coverage on a machine.

    :param absences: the past absences of the machine's node, as in ``GET /v1/inactive/history``.
    :param nodes: the addresses and user IDs of the running nodes, with which the hook is tested.
    """
    platform, pauses = machine.platform(), []
    has_run = any(_belongs(each, BACKUPS) for each in absences)
    sees_removals = _has_watcher(absences) or any(each.plugin == "vcenter" for each in adapters)
    hook = list(_hook_coverage(machine, platform, sees_removals, has_run, nodes or {}))
    for pause in _KINDS:
        past = [each for each in absences if _belongs(each, pause)]
        seen = {_plugin_of(str(each.get("source"))) for each in past}
        sources = [*(each for each in hook if each.pause == pause), *_adapter_coverage(adapters, pause, seen)]
        if _has_watcher(past):  # only an adopted absence shows a watcher
            sources.append(Coverage(pause, BEST_EFFORT, "a watcher", evidence=SEEN))
        best = min(sources, key=lambda each: (YES, BEST_EFFORT, PARTLY, NO).index(each.announced), default=None)
        best = best or Coverage(pause, NO)
        if best.announced == NO and not best.remedy and platform is Platform.NONE and pause != REBOOTS:
            best = Coverage(pause, NOT_APPLICABLE)
        elif best.announced in (NO, PARTLY) and not best.remedy:
            broken = next((each.remedy for each in sources if each.remedy), "")
            best = attrs.evolve(best, remedy=broken or _remedy(machine, platform, pause, adapters))
        pauses.append(attrs.evolve(best, last=max((each["began"] for each in past), default=None)))
    return Report(platform, pauses)


def _has_watcher(absences: Sequence[Mapping[str, Any]]) -> bool:
    return any(parse_source(str(each.get("source"))).is_watcher for each in absences)


def _belongs(absence: Mapping[str, Any], pause: str) -> bool:
    if outcome_of(absence) == "cancelled" or not isinstance(absence.get("began"), int | float):
        return False
    if (absence.get("source"), absence.get("kind")) == ("azure", "freeze"):
        return pause == MIGRATIONS
    return absence.get("source") == SOURCE if pause == BACKUPS else absence.get("kind") in _KINDS[pause]


def _hook_coverage(
    machine: Machine, platform: Platform, sees_removals: bool, has_run: bool, nodes: Mapping[str, int]
) -> Iterator[Coverage]:
    """Yield what the freeze hook covers: backups, and those VM snapshots that freeze the file systems.

    :param sees_removals: whether something announces the removal of a vSphere snapshot.
    """
    agent = agent_of(machine, platform)
    path = agent.script if agent else cloud_script(machine, platform)
    if not path:
        if has_run:  # Veeam uploads its scripts for each backup, so only the history shows them
            yield Coverage(BACKUPS, YES, "a script that runs 'vbcast hook'", evidence=SEEN)
        return
    remedy = agent.remedy() if agent else ""
    check = HookCheck(remedy=remedy) if remedy else check_hook(machine, path, nodes, has_run)
    if check.remedy:
        yield from (Coverage(pause, NO, remedy=check.remedy) for pause in (BACKUPS, SNAPSHOTS))
        return
    by = "the hook of " + (agent.name if agent else "the platform's backups")
    evidence = SEEN if has_run else TESTED if check.passed else INSTALLED
    yield Coverage(SNAPSHOTS, PARTLY, f"{by}, if quiesced", evidence=evidence)
    advice = script_advice(machine, platform, path)
    if isinstance(agent, QemuAgent):  # neither the test nor a run by hand has the agent's SELinux domain
        advice = advice or selinux_advice(machine)
    elif platform is Platform.VMWARE:
        by += ", if quiesced"
        if not sees_removals:
            advice = advice or _FOR_REMOVALS
    yield Coverage(BACKUPS, YES, by, advice, evidence=evidence)


def _adapter_coverage(adapters: Sequence[AdapterView], pause: str, seen: set[str]) -> Iterator[Coverage]:
    for each in adapters:
        if each.covers(pause) != NO and each.problem:
            yield Coverage(pause, NO, remedy=f"repair the {each.plugin} adapter: {each.problem}")
        elif each.covers(pause) != NO:
            evidence = SEEN if each.plugin in seen else INSTALLED
            yield Coverage(pause, each.covers(pause), f"the {each.plugin} adapter", evidence=evidence)


def _remedy(machine: Machine, platform: Platform, pause: str, adapters: Sequence[AdapterView]) -> str:
    if platform is Platform.CONTAINER and (pause != REBOOTS or _missing(machine, "logind")):
        return f"on the host, {_FROM_HOST}"
    if pause == BACKUPS:
        return f"have the backup software run 'vbcast hook freeze' and 'vbcast hook thaw'; see {MANUAL}"
    own = "logind" if pause == REBOOTS else _GUEST_ADAPTER.get(platform, "")
    for plugin in (own, _API_ADAPTER.get(platform, "")):
        if pause not in _ADAPTERS.get(plugin, ()):
            continue
        if any(each.plugin == plugin for each in adapters):
            return f"remove the restriction of 'kinds' from the {plugin} adapter"
        if plugin == own:
            missing = _missing(machine, plugin)
            return f"install {missing}, and {RUN_SETUP}" if missing else RUN_SETUP
        advice = f"run 'vbcast watch {plugin}' outside the guests (docs/adapters/{plugin}.md)"
        if platform is Platform.QEMU:
            return f"on Proxmox VE, {advice}; {_ON_LIBVIRT}; {_UNSEEN}; otherwise {_FROM_HOST}"
        return f"{advice}; {_UNSEEN}"
    if pause == MIGRATIONS and platform is Platform.AWS:
        return ""  # EC2 gives no notice, and its users do not start migrations
    return _FROM_HOST
