"""What the build needs beside pyproject.toml: the packages, by hand.

``twisted.plugins`` is not a package of ours (it has no ``__init__.py``, and must not get one): naming it
here makes the plugin file land in Twisted's own plugins folder.  ``package_dir`` makes an editable
install put this folder on the path, so that Twisted finds the plugin there too.
"""

import re
from pathlib import Path

from setuptools import setup


def description() -> str:
    """README.md for readers elsewhere, as on PyPI: pictures and pages of this folder are not there."""
    text = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
    without_pictures = re.sub(r"!\[[^]]*\]\((?!https?:)[^)]*\)\n*", "", text)
    return re.sub(r"\[([^]]+)\]\((?!https?:)[^)]*\)", r"\1", without_pictures)


setup(
    long_description=description(),
    long_description_content_type="text/markdown",
    packages=[
        "txvbcast",
        "txvbcast.cli",
        "txvbcast.bench",
        "txvbcast.cli.demo",
        "txvbcast.client",
        "txvbcast.config",
        "txvbcast.control",
        "txvbcast.api.dashboard",
        "txvbcast.core",
        "txvbcast.daemon",
        "txvbcast.api.etcd",
        "txvbcast.managers",
        "txvbcast.net",
        "txvbcast.node",
        "txvbcast.ports",
        "txvbcast.security",
        "txvbcast.sim",
        "txvbcast.sim.checks",
        "txvbcast.sim.explore",
        "txvbcast.store",
        "txvbcast.adapters",
        "txvbcast.wire",
        "twisted.plugins",
    ],
    package_data={"txvbcast.api.dashboard": ["static/*"]},
    package_dir={"": "."},
)
