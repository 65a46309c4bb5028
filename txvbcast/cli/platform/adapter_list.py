"""Add and remove items of ``adapters`` in a configuration file, without touching its other lines or its comments."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from txvbcast.cli.platform.hook_script import SETUP
from txvbcast.errors import ConfigError

_MARK: Final = f"  # added by '{SETUP}'\n"
_KEY: Final = f"adapters:{_MARK}"
_ADDED: Final = re.compile(rf"(?m)^ *(?:- plugin: |\{{plugin: )(\w+)(?:\}},)?{re.escape(_MARK)}")
_FILE_MARK: Final = f"  # added by '{SETUP} --vm-generation'\n"


def with_adapters(path: Path, text: str, plugins: Sequence[str]) -> str:
    """Return a configuration's text with the given adapters added.

    :raises ConfigError: if the layout of the file does not allow that.
    """
    document = yaml.compose(text, yaml.SafeLoader)
    assert document is not None
    pairs = [(key, value) for key, value in document.value if key.value == "adapters"]
    key, value = pairs[0] if pairs else (None, None)
    is_list = isinstance(value, yaml.SequenceNode)
    if key is None or value is None:
        at, new = len(text), "\n" * (not text.endswith("\n")) + _KEY + _items("  ", plugins)
    elif is_list and value.flow_style:
        at = value.start_mark.index + 1
        new = "\n" + "".join(f"  {{plugin: {each}}},{_MARK}" for each in plugins) + "  "
    else:
        at = text.find("\n", key.end_mark.index) + 1
        new = _items(" " * (value.start_mark.column if is_list else 2), plugins)
    wanted = [*({"plugin": each} for each in plugins), *_adapters(text)]
    return _checked(path, text, text[:at] + new + text[at:], wanted, f"add {', '.join(plugins)} to")


def added_adapters(text: str) -> list[str]:
    """Return the adapters that :func:`with_adapters` has added."""
    return _ADDED.findall(text)


def without_added(path: Path, text: str) -> str:
    """Return a configuration's text without the adapters that :func:`with_adapters` has added.

    :raises ConfigError: if the user has changed one of them since.
    """
    plugins = added_adapters(text)
    wanted = [each for each in _adapters(text) if each not in [{"plugin": plugin} for plugin in plugins]]
    edited = _ADDED.sub("", text).replace(_KEY, "adapters:\n" if wanted else "")
    return _checked(path, text, edited, wanted, f"remove {', '.join(plugins)} from")


def without_generation_file(path: Path, text: str, file: str) -> str:
    """Return a configuration's text without the generation file that the set-up of 0.12.0 has added.

    :raises ConfigError: if the user has changed that line since.
    """
    entry, mark = "|".join(map(re.escape, _entries(file))), re.escape(_FILE_MARK)
    edited = re.sub(rf"(?m)^ *(?:- )?(?:{entry}){mark}|(?:{entry}),{mark} *", "", text)
    if _FILE_MARK in edited:
        raise ConfigError(f"{path}: the line with {file} was changed; remove that file and the line's comment by hand")
    return edited


def _entries(file: str) -> tuple[str, str, str]:
    """Return the YAML that adds a generation file to an adapter, to its options, and to its list of such files."""
    return f"options: {{generation_files: [{file}]}}", f"generation_files: [{file}]", file


def _items(indent: str, plugins: Sequence[str]) -> str:
    return "".join(f"{indent}- plugin: {each}{_MARK}" for each in plugins)


def _adapters(text: str) -> list[Any]:
    return yaml.safe_load(text).get("adapters") or []


def _checked(path: Path, before: str, edited: str, adapters: list[object], action: str) -> str:
    """Return ``edited`` if it has the given adapters, and otherwise means the same as ``before``."""
    try:
        old, new = ({**yaml.safe_load(each), "adapters": None} for each in (before, edited))
        if old == new and _adapters(edited) == adapters:
            return edited
    except yaml.YAMLError, TypeError:
        pass
    raise ConfigError(f"{path}: cannot edit this layout; {action} 'adapters' by hand, and run 'vbcast reload'")
