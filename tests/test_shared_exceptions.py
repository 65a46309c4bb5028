"""No module keeps an exception instance, whose traceback would grow with each ``raise`` and keep its frames alive."""

import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from tests.tiers import extended

#: Prints the exceptions that exist after importing all modules, wherever they are kept.
PROGRAM = """
import gc, importlib, pkgutil
import txvbcast

for module in pkgutil.walk_packages(txvbcast.__path__, "txvbcast."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
control = {"nested": [txvbcast.ConfigError("control")]}
gc.collect()
for each in gc.get_objects():
    if issubclass(type(each), BaseException) and not type(each).__module__.startswith("twisted."):
        print(repr(each))
"""


@extended
class SharedExceptionTests(SynchronousTestCase):
    def test_importing_all_modules_creates_no_exception(self) -> None:
        result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
        self.assertEqual(result.stdout.splitlines(), ["ConfigError('control')"], result.stderr)
