"""Authentication, authorization and encryption: certificates, TLS, users and roles, and encrypted UDP datagrams."""
