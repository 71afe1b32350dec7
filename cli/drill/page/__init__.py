"""The HTML report of `drill --report`: one file without scripts or external resources.

- `document` renders the page, `charts` draws its SVG, and `style` has its CSS. All three are pure.
- `markup` builds elements. The page is a tree until it is serialized, so no text can become markup.
"""
