"""The markup of the pages. Everything in it is escaped; only a model's answer arrives as HTML, from `markdown`."""
