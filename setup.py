"""The parts of the build that pyproject.toml cannot express.

``twisted.plugins`` is not a package of ours (it has no ``__init__.py``, and must not get one): naming it
here makes the plugin file land in Twisted's own plugins folder.  ``package_dir`` makes an editable
install put this folder on the path, so that Twisted finds the plugin there too.
"""

import re
from pathlib import Path

from setuptools import find_packages, setup


def description() -> str:
    """README.md for readers elsewhere, as on PyPI: pictures and pages of this folder are not there."""
    text = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
    without_pictures = re.sub(r"!\[[^]]*\]\((?!https?:)[^)]*\)\n*", "", text)
    return re.sub(r"\[([^]]+)\]\((?!https?:)[^)]*\)", r"\1", without_pictures)


setup(
    long_description=description(),
    long_description_content_type="text/markdown",
    packages=[*find_packages(include=["txvbcast", "txvbcast.*"]), "twisted.plugins"],
    package_data={"txvbcast.api.dashboard": ["static/*"], "txvbcast.conformance": ["spec/*.md"]},
    package_dir={"": "."},
)
