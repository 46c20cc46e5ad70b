"""What earlier releases have left in the attachments of tasks. `core._migrations` has all other forms."""
