"""The commands that manage users, roles, certificates and invitations."""
