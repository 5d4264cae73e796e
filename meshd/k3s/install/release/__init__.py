"""Get the files of a k3s release from the web, a bundle or a peer, and keep them verified.

The entry points are `fetcher.Fetcher`, `store.FileStore` and `bundle`. May import the rest of
`install`, `datadir`, host, supervisor and domain.
"""
