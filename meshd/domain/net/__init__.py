"""Network types and tables: CIDRs, multiaddrs, ports and dial history.

There is no single entry point. May import `meshd.domain.text` and `ledger`.
"""
