"""The HTML report of `drill --report`: one file without scripts or external resources.

`document` renders the page with its CSS, and `charts` draws its SVG. Both are pure.
The page is a tree until it is serialized, so no text can become markup.
"""
