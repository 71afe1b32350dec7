"""The version of allsource.

The wheel's metadata is built from this constant. The code does not read that metadata back, because an
editable install keeps the metadata of the day on which it was made. Change the version with
`scripts/set-version`, which also updates the manifests in `deploy/`.
"""

VERSION = "0.13.0"
