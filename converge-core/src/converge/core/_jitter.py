"""The jitter of retries."""

from hashlib import blake2b


def with_jitter(pause: float, seed: str) -> float:
    """Return `pause`, lengthened by up to a half, so that work which has failed together does not return together.

    The factor follows from `seed`, which names the work and its try. So a simulation can be repeated.
    """
    fraction = int.from_bytes(blake2b(seed.encode(errors="replace"), digest_size=4).digest()) / 2**32
    return pause * (1 + fraction / 2)
