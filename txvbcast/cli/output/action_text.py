"""Format actions and their runs as text."""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from txvbcast.runtime.text import printable
from txvbcast.wire.status import NODE_STOPPED, ActionStatus, CommandStatus, RunHostStatus, RunStatus

#: The problem of a command or an alarm during which the node stopped. The stored records have only the text.
_INTERRUPTED: Final = re.compile(rf"((check|apply): )?(terminated|given up) {NODE_STOPPED}")
#: The description of a host's final states, other than those in which a command has failed.
_STATES: Final = {
    "checked": "checked",
    "applied": "checked  applied",
    "aborted": "checked  aborted",
    "dropped": "DROPPED: the host was too far behind",
    "unknown": "UNKNOWN: the cluster was restored or recovered before the host had finished",
    "removed": "no longer a host",
}
#: What an absent host will do about a run that committed without its vote, by ``missed`` policy.
_WHEN_BACK: Final = {"latest": "will apply the latest run when it is back", "skip": "will skip this run"}
_AFTER_STOP: Final = (
    "the command may have taken effect, and if it stops the node, repeating it does so again; see 'Restarting hosts' "
    "in docs/operations/actions.md"
)


def host_lines(run: RunStatus, host: RunHostStatus, all_output: bool = False) -> list[str]:
    """Return the line that describes a host's progress in a run, followed by the output of its failed command.

    :param all_output: also include the output of commands that succeeded.
    """
    width = max(len(each["name"]) for each in run["hosts"])
    lines = [f"{host['name']:{width}}  {_progress(run, host)}"]
    for command, result in _results(host).items():
        if all_output or result["problem"]:
            label = f"{command}: " if all_output else ""
            lines += [f"    {label}{line.expandtabs()}" for line in result["output"].splitlines()]
    return [printable(line) for line in lines]


def _results(host: RunHostStatus) -> dict[str, CommandStatus]:
    found = {"check": host.get("check"), "apply": host.get("apply"), "abort": host.get("abort")}
    return {command: result for command, result in found.items() if result}


def _progress(run: RunStatus, host: RunHostStatus) -> str:
    if host["pending"]:
        return _pending(run, host)
    for command, words in (("check", "REFUSED"), ("apply", "checked  FAILED"), ("abort", "checked  ABORT FAILED")):
        if (result := _results(host).get(command)) and result["problem"]:
            return f"{words}: {result['problem']}"
    if host["state"] == "skipped":
        return "skipped" if run["state"] == "committed" else "not checked"
    return str(_STATES.get(host["state"], host["state"]))


def _pending(run: RunStatus, host: RunHostStatus) -> str:
    has_checked, is_committed = host["state"] == "checked", run["state"] == "committed"
    checked = "checked  " if has_checked else ""
    if host["standing"] == "normal":
        if has_checked and run["state"] != "voting":
            return f"{checked}{'applying' if is_committed else 'aborting'}"
        return checked.strip() or "checking"
    absence = str(host["standing"]).replace("_", " ") + (f" ({host['kind']})" if host["kind"] else "")
    if not is_committed:
        return f"{checked}{absence}: not waited for"
    policy = None if has_checked or host["retries"] else run.get("missed")
    return f"{checked}{absence}: {_WHEN_BACK.get(str(policy), 'will apply when it is back')}"


def failed_hosts(run: RunStatus) -> list[RunHostStatus]:
    """Return the hosts, including former ones, that will not apply a committed run without a retry."""
    done: Final = ("applied", "skipped", "removed")
    return [host for host in run["hosts"] if not host["pending"] and host["state"] not in done]


def _former_advice(action: str, run_id: str) -> str:
    return (
        "that id is no longer a member: if its machine has rejoined and lacks the change, run "
        f"vbcast action retry {run_id} --host NEW_NAME; to end this report, run vbcast action dismiss {action}"
    )


def _joined_after(run_id: str, names: Sequence[str]) -> str:
    retry = " --host ".join([f"vbcast action retry {run_id}", *names])
    return f"{', '.join(names)} joined later; to apply it there, run: {retry}"


def verdict(run: RunStatus) -> str:
    """Summarize the outcome of a run in one line."""
    subject, outcome = f"run {run['id']} of {run['action']}", run["outcome"]
    if outcome in ("vetoed", "aborted"):
        return printable(f"{subject} was {outcome}, and no host applies it: {run['reason']}")
    if outcome == "failed":
        failed = failed_hosts(run)
        problems = [result["problem"] for host in failed for result in _results(host).values()]
        advice = f"fix the cause, then run: vbcast action retry {run['id']}"
        if all(host["standing"] is None for host in failed):
            advice = _former_advice(run["action"], run["id"])
        elif any(map(_INTERRUPTED.match, problems)):
            advice = _AFTER_STOP
        return printable(f"{subject} failed on {', '.join(host['name'] for host in failed)}; {advice}")
    if outcome == "applied" and (names := run.get("joined_later")):
        return printable(f"{subject} is applied on the present hosts, except that {_joined_after(run['id'], names)}")
    words = {"applied": "is applied on all present hosts", "passed": "passed its checks (dry run)"}
    return printable(f"{subject} {words.get(outcome, 'is still running')}")


def alarms(actions: Iterable[ActionStatus]) -> Iterator[tuple[str, str, str]]:
    """Yield the action's name, a description and advice for each host that has failed to apply an action."""
    for action in actions:
        name = action["name"]
        if_removed = "" if action["configured"] else f"; if the action was removed, run vbcast action dismiss {name}"
        for host in action["hosts"]:
            if run := host["failed_run"]:
                advice = f"see vbcast action show {run}; fix the cause, then run vbcast action retry {run}"
                if "former" in host and host["former"]:
                    advice = _former_advice(name, run)
                elif _INTERRUPTED.match(host["problem"]):
                    advice = f"see vbcast action show {run}; {_AFTER_STOP}"
                yield name, f"run {run} failed on {host['name']}: {host['problem']}", advice + if_removed
            if host["dropped"]:
                detail = f"{host['name']} was too far behind, and will not apply {host['dropped']} of its missed runs"
                advice = "bring that host up to date, then run the action again while it is present"
                yield name, detail, advice + if_removed


def newcomers(actions: Iterable[ActionStatus]) -> Iterator[str]:
    """Yield a line for each host that lacks an action's latest committed run, because it joined later."""
    for action in actions:
        for host in action["hosts"] if action["configured"] else ():
            if run := host.get("joined_after"):
                yield printable(f"{action['name']}: run {run} is missing, because {_joined_after(run, [host['name']])}")


def backlog(action: ActionStatus) -> str:
    """Describe the committed runs of an action that hosts have yet to apply, or return an empty string."""
    return ", ".join(f"{host['name']}: {host['pending']}" for host in action["hosts"] if host["pending"])
