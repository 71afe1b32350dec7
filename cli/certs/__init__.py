"""`allsource certs ...`: makes the certificates of a cluster, and says what is wrong with them.

`issue` makes a certificate, and `judge` says what one lacks (both pure: keys and dates are passed in).
`places` says where each file is, `files` reads and writes them. `making` makes what a cluster needs, and
`rotation` takes it from one authority to the next. `checking` looks at all files of a cluster, and lets
`greeting`, a real handshake in memory, have the last word. `command` and `said` are what people type and
read.

What may not be here: how nodes and clients use certificates. They read the files that `tls` names, and know
nothing of who made them.

Trade-offs. Nodes and clients have authorities of their own, so that the one for clients cannot make a
node. An authority is one file, its key and its certificate together: there is no moment in which they do
not fit. The certificate of a new authority is signed by the old one as well, and goes along with whatever
the new one signs: so the files of a rotation may reach the machines in any order.
"""
