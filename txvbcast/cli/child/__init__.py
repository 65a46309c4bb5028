"""Run a user's command as a child process."""
