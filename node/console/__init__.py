"""The web console, which every node serves at `/ui/`.

    site       the files, the redirect to them, their security headers, and the members' web origins
    static/    the application: ES modules, CSS and SVG, served as they are written

The application is a client of the documented HTTP API, with the rights of the user who signed in. Its files
hold no data, so they need no credential.

When the node that served a page dies, the page continues through another member. That member is another
origin, so the page's Content-Security-Policy names the members, and they accept each other's pages
(`node.http.guards`).
"""
