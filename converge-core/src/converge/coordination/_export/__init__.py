"""Exporting what the store has of one user, as a zip of JSON and files.

- `contents` decides what goes into the zip. It searches like an erasure, through `UserSearch`.
- `threads` turns the notes of a chat's thread into its messages, posts and files.
- `masks` makes stored values readable, and takes hidden inputs and secrets out of them.
- `archive` writes the zip, and gives its members safe names.
"""
