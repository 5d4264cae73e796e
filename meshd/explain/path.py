"""`meshd explain path`: the route to a peer, hop by hop, and why other routes are not used."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ledger import NodeId
from meshd.domain.net.contacts import Contact
from meshd.domain.records import RELAYS_MAX, RelayPath
from meshd.explain.evidence import listed, own_entry
from meshd.explain.model import Cause, Explanation, Given, Subject
from meshd.node import Known, LinkMap, Node, links_of, way_taken, way_text


def explain_path(node: Node, given: Given, whose: NodeId) -> Explanation:
    """Explain the path from `node` to `whose`, or summarise all paths if they are the same node."""
    known = node.directory.find(whose) or Known(node=whose)
    if whose == node.me:
        answer, causes = _all_paths(node, given)
        changes: tuple[str, ...] = ()
    else:
        links = links_of(node.directory)
        answer = _answer(node, known)
        causes = [
            *_hops(node, known, links),
            *_addresses(given.contact(whose)),
            *_nat(node, given, known),
            *_alternatives(node, known, links, given.contact(whose)),
            *_no_relay_path(node, given, known),
        ]
        changes = _would_change_if(node, known)
    return Explanation(
        topic="path",
        node=Subject(id=whose, name=known.name),
        answer=answer,
        causes=tuple(causes),
        waiting_for=None,
        would_change_if=changes,
    )


# Summary of all peers.


def _all_paths(node: Node, given: Given) -> tuple[str, list[Cause]]:
    present = node.directory.present()
    direct = [one for one in node.directory.others() if one.path == "direct"]
    relayed = [one for one in node.directory.others() if one not in direct and way_taken(one)]
    rest = [
        one
        for one in node.directory.others()
        if one.node in present and one not in direct and one not in relayed
    ]
    causes = [Cause(subject="direct", text=listed(one.name for one in direct))]
    causes += [Cause(subject="relay", text=_reached(node, one)) for one in relayed]
    if rest:
        text = f"{listed(one.name for one in rest)}: no link is needed; other machines reach them"
        causes.append(Cause(subject="unlinked", text=text))
    settings = given.stated("p2p.meshd.relay_service", "p2p.meshd.relays")
    does = "relays connections for others" if node.facts.relays else "does not relay"
    causes.append(Cause(subject="itself", text=f"this machine {does}", settings=settings))
    answer = f"reaches {_count(direct)} directly and {_count(relayed)} through relays"
    return answer, causes


def _count(nodes: Sequence[Known]) -> str:
    return "1 node" if len(nodes) == 1 else f"{len(nodes)} nodes"


def _reached(node: Node, known: Known) -> str:
    return f"{known.name}: {way_text(node.directory, 'relay', way_taken(known) or ())}"


# The path to one peer.


def _answer(node: Node, known: Known) -> str:
    path = way_taken(known)
    if known.connected:
        return (
            f"is reached from {_own_name(node)}: {way_text(node.directory, known.path, path or ())}"
        )
    if path is not None:
        text = way_text(node.directory, "relay", path)
        return f"would be reached from {_own_name(node)} when needed: {text}"
    if known.node in node.directory.present():
        return f"has no link with {_own_name(node)}; other machines reach it"
    return f"is unreachable from {_own_name(node)}"


def _own_name(node: Node) -> str:
    return node.directory[node.me].name


def _hops(node: Node, known: Known, links: LinkMap) -> Iterator[Cause]:
    """Yield the round-trip time of the whole path and of each hop."""
    path = way_taken(known)
    if path is None:
        return
    if known.rtt_ms is not None:
        text = f"{known.rtt_ms:.1f} ms end to end"
        yield Cause(subject="round trip", text=text, fulfilled=True)
    if path:
        hops = zip((node.me, *path), (*path, known.node), strict=True)
        for near, far in hops:
            names = f"{node.directory.name(near)} to {node.directory.name(far)}"
            yield Cause(
                subject="hop",
                text=f"{names}: {_hop(node, links, near, far)}",
                entries=own_entry(node, near, "links"),
            )


def _hop(node: Node, links: LinkMap, near: NodeId, far: NodeId) -> str:
    measured = node.directory[far].rtt_ms if near == node.me else None
    if measured is not None:
        return f"{measured:.1f} ms"
    stated = links.get(near, {}).get(far)
    return "the link is gone" if stated is None else f"up to {stated} ms, as reported"


def _addresses(contact: Contact | None) -> Iterator[Cause]:
    """Yield the result of dialling each of the peer's direct addresses."""
    if contact is None or not contact.addresses:
        yield Cause(subject="address", text="no direct address of that machine is known")
        return
    answers = dict(contact.answers)
    for address, answer in answers.items():
        yield Cause(subject="address", text=f"{address}: {answer}", fulfilled=False)
    rest = [address for address in contact.addresses if address not in answers]
    if rest and contact.dialled is not None and not answers:
        how = (
            "this machine opened the connection"
            if contact.dialled
            else "it connected to this machine"
        )
        yield Cause(subject="address", text=f"{listed(rest)}: {how}")
    elif rest:
        yield Cause(subject="address", text=f"{listed(rest)}: not tried recently")


def _nat(node: Node, given: Given, known: Known) -> Iterator[Cause]:
    """Describe the NAT between this node and the path's first relay, as the relay sees it."""
    relay = next(iter(way_taken(known) or ()), None)
    contact = given.contact(relay) if relay is not None else None
    seen = contact.seen if contact is not None else None
    if relay is None or seen is None or seen.here == seen.there:
        return
    text = (
        f"{node.directory.name(relay)} sees this machine at {seen.there}, and not at {seen.here}: "
    )
    if seen.ports_change:
        text += "a NAT that changes ports, so hole punching cannot work"
    else:
        text += "a NAT that preserves ports"
    yield Cause(subject="nat", text=text, fulfilled=not seen.ports_change)


def _alternatives(
    node: Node, known: Known, links: LinkMap, contact: Contact | None
) -> Iterator[Cause]:
    """Yield the alternative relay paths, each with the reason that it is not used."""
    used = way_taken(known)
    tried = {one.relays: one for one in contact.tried} if contact is not None else {}
    for path in known.ways:
        if path == used:
            continue
        text, last = way_text(node.directory, "relay", path), tried.get(path)
        if last is not None and last.said is not None:
            why = f"{_with_names(node, last.said)} ({last.ago_s:.0f} s ago)"
            yield Cause(subject="other way", text=f"{text}: {why}", fulfilled=False)
        else:
            why = _why_unused(links, node.me, known, used, path)
            yield Cause(subject="other way", text=f"{text}: {why}")


def _with_names(node: Node, text: str) -> str:
    for known in node.directory:
        text = text.replace(known.node, known.name)
    return text


def _why_unused(
    links: LinkMap, me: NodeId, known: Known, used: RelayPath | None, path: RelayPath
) -> str:
    if used is None:
        return "no link is needed now"
    if not used:
        return "the direct path is in use"
    if len(path) > len(used):
        return "more relays"
    there, here = _rtt_ms(links, me, known, path), _rtt_ms(links, me, known, used)
    if there > here:
        return f"up to {there} ms instead of {here} ms"
    return "kept as a fallback"


def _rtt_ms(links: LinkMap, me: NodeId, known: Known, path: Sequence[NodeId]) -> int:
    hops = zip((me, *path), (*path, known.node), strict=True)
    return sum(links.get(near, {}).get(far, 0) for near, far in hops)


def _no_relay_path(node: Node, given: Given, known: Known) -> Iterator[Cause]:
    if known.ways or known.path == "direct":
        return
    relays = sorted(
        one.name for one in node.directory if one.facts is not None and one.facts.relays
    )
    text = f"none with at most {RELAYS_MAX} relays; "
    text += f"these machines relay: {listed(relays)}" if relays else "no machine relays"
    settings = given.stated("p2p.meshd.relays", "p2p.meshd.relay_service")
    yield Cause(subject="other way", text=text, settings=settings)


def _would_change_if(node: Node, known: Known) -> tuple[str, ...]:
    if known.path == "direct":
        return ()
    if way_taken(known):
        return (f"a direct connection between {_own_name(node)} and {known.name} succeeds",)
    if known.node in node.directory.present():
        return ()
    return (f"{known.name} is running, and it or a relay is reachable from here",)
