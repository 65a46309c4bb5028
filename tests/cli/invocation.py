"""Run ``vbcast`` in the test's process."""

from typing import Any

from click.testing import CliRunner, Result

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.cli.main import root


def vbcast(*words: object, code: int = ExitCode.DONE, **options: Any) -> Result:
    """Run a command, and assert its exit code. Use ``deferToThread`` if its node runs in this process.

    :param options: passed to ``CliRunner.invoke``. With ``standalone_mode=False``, the result has the command's error.
    """
    result = CliRunner().invoke(root, list(map(str, words)), **options)
    error = result.exception
    if error is not None and not isinstance(error, CommandError | SystemExit):
        raise error
    found = error.code if isinstance(error, CommandError) else result.exit_code
    assert found == code, f"{words} exited with {found} instead of {code}: {result.output}{error!r}"
    return result
