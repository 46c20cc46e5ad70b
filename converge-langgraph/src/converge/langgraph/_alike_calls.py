"""Tells the recorded calls of a node apart when they differ only in the attributes of objects."""

lazy from converge.langgraph._arguments import ObjectDigest


class AlikeCalls:
    """The recorded calls that have the same first digest, with the second digest of each by its index.

    Only the attributes in which these calls differ count. Any other attribute may change with a restart, as those of
    a connection do.
    """

    def __init__(self, recorded: dict[int, ObjectDigest]) -> None:
        self._recorded = recorded
        self._telling_names: list[str] = []  # the attributes in which some calls differ
        self._key_names: list[str] = []  # those in which all different calls differ, such as an id
        self._renewed: dict[tuple[str, str | None], str | None] = {}  # recorded values, by name and present value
        self._guessed: list[int] = []  # the indexes that went to calls with only the same key
        # The second digest of a call may be missing, and is empty if the arguments are only data.
        if not all(recorded.values()):
            return
        different_calls = {frozenset(objects.items()) for objects in recorded.values()}
        for name in set().union(*recorded.values()):
            values = {objects.get(name) for objects in recorded.values()}
            if len(values) > 1:
                self._telling_names.append(name)
                if len(values) == len(different_calls):
                    self._key_names.append(name)

    def match(self, objects: ObjectDigest, candidates: list[int]) -> int | None:
        """Return the index in `candidates` that this call had, or None. The first is the one that its order gives."""
        found = next((index for index in candidates if self._is_same(objects, index)), None)
        if found is None:
            # An object with a timestamp is never the same again, so a call in its old place needs only its key.
            with_same_key = [index for index in candidates if self._has_same_key(objects, index)]
            if not with_same_key or with_same_key[0] != candidates[0]:
                return None
            found = candidates[0]
            if not all(self._is_same(self._recorded[found], index) for index in with_same_key):
                return None
            self._guessed.append(found)
        recorded = self._recorded[found]
        for name in objects.keys() | recorded.keys():
            if name not in self._telling_names:
                self._renewed[name, objects.get(name)] = recorded.get(name)
        return found

    def has_lost_its_index(self, objects: ObjectDigest) -> bool:
        """Return whether `match` has given the index of this very call to another one."""
        return any(self._is_same(objects, index) for index in self._guessed)

    def as_first_recorded(self, objects: ObjectDigest) -> ObjectDigest:
        """Return the digest to store for a new call, so that a restart does not make it differ from the others."""
        values: dict[str, str | None] = {**objects}
        for (name, present), recorded in self._renewed.items():
            if objects.get(name) == present:
                values[name] = recorded
        return {name: value for name, value in sorted(values.items()) if value is not None}

    def _is_same(self, objects: ObjectDigest, index: int) -> bool:
        return all(objects.get(name) == self._recorded[index].get(name) for name in self._telling_names)

    def _has_same_key(self, objects: ObjectDigest, index: int) -> bool:
        recorded = self._recorded[index]
        present_keys = objects.keys() & self._key_names
        return any(objects[name] == recorded.get(name) for name in present_keys)
