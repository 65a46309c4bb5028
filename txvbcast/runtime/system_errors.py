"""Tell a system call's error from one that a signal handler has raised during that call."""


def system_reason(error: OSError) -> str:
    """Return the reason why a system call has failed.

    A handler for SIGALRM typically raises TimeoutError, which is an OSError too. The call may then have succeeded.

    :raises OSError: ``error`` itself, if it has no error number, and so does not come from the system.
    """
    if error.errno is None:
        raise error
    return str(error.strerror)
