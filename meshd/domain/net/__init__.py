"""Network types and tables: CIDRs, multiaddrs, ports and dial history. May import `ledger`."""
