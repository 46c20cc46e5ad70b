"""Shared parts of the store-backed managers: change notices, typed records and the in-memory store."""
