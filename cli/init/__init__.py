"""`allsource init`: creates the files of a new cluster.

- `plan` chooses the nodes' addresses and renders the config file
- `files` writes it, with the certificates, the first user and `.gitignore`
- `command` is the command line, and words the instructions that follow
"""
