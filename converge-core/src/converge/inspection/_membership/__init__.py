"""The members of pools as commands show them, and what keeps a pool from deciding."""
