"""Who is in a pool: the records of `pools` and of `names`, and the `seats` that they make together."""
