"""What frameworks send with their default settings."""
