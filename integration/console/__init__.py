"""The web console in a real browser. The folder is a package so that its shared fixtures end with it."""
