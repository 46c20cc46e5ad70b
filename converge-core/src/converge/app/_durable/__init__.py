"""Tasks that resume: they run again from the top, and a call that was made before returns what it returned then."""
