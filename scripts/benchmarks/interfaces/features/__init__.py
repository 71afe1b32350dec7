"""The rows. Each function takes the `Setup` and a size, checks its work, and returns the `Cost`."""
