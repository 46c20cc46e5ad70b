"""Serves Converge's tasks and agents over A2A, and makes remote A2A agents its workers."""
