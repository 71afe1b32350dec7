"""`allsource users` and `allsource namespaces`: change the users and create access tokens.

- `command` defines the subcommands of `users`, and `namespaces` those of `namespaces`.
- `usage` is `namespaces list`. `contents` finds and erases what the nodes store under a prefix.
- `edit` changes the file's text, and `grants` converts options to grants (both pure).
- `place` decides whether a change goes to the cluster (`cli.users_api`), or only to the `files`.

The meaning of a grant and its enforcement belong to `node.admission`.

People also edit the file by hand, so a command changes only the necessary lines and keeps comments and
order. It parses the new text before writing it. If the result is not the intended one, because the file
uses a style that `edit` does not support, the command fails and changes nothing.

A token is shown once. The file stores only its digest, from which the token cannot be recovered.
"""
