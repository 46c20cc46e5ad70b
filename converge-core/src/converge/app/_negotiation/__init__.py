"""`negotiate`, for apps.

`alternating_offers` asks `parties` in turn, who see a `table` or a `prompt`, and answer with a `turn`.
"""
