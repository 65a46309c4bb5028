"""A resource manager that keeps bank accounts in PostgreSQL."""
