"""The parts of the build that pyproject.toml cannot express.

``twisted.plugins`` belongs to Twisted, so it must not have an ``__init__.py`` here. Listing it as a package installs
the plugin file into Twisted's plugin directory. ``package_dir`` makes an editable install add the checkout to
``sys.path``, so that Twisted also finds the plugin there.
"""

import re
from pathlib import Path

from setuptools import find_packages, setup


def description() -> str:
    """Return README.md without relative links and images, which would be broken on PyPI."""
    text = Path(__file__).with_name("README.md").read_text(encoding="utf-8")
    without_images = re.sub(r"!\[[^]]*\]\((?!https?:)[^)]*\)\n*", "", text)
    return re.sub(r"\[([^]]+)\]\((?!https?:)[^)]*\)", r"\1", without_images)


setup(
    long_description=description(),
    long_description_content_type="text/markdown",
    packages=[*find_packages(include=["txvbcast", "txvbcast.*"]), "twisted.plugins"],
    package_data={
        "txvbcast.api.dashboard": ["static/*"],
        "txvbcast.api.etcd.proto": ["*.binpb", "*.proto", "*.pyi"],
        "txvbcast.conformance": ["spec/*.md"],
    },
    package_dir={"": "."},
)
