"""Submit a task in the transaction of your own database."""
