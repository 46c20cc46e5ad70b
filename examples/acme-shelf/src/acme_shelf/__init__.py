from acme_shelf.shelf import Shelf, ShelfOptions

__all__ = ["Shelf", "ShelfOptions"]
