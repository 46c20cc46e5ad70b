"""The part `known`."""
