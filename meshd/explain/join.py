"""`meshd explain join`: a node's progress through discovery, connection, sync, role, secrets, k3s.

Each step depends on the one before it, so the first incomplete step is the diagnosis.
"""

from __future__ import annotations

from ledger import NodeId
from meshd.domain.net.contacts import Contact
from meshd.domain.records import describe_wait
from meshd.explain.evidence import entries, last_seat_change, listed, names, own_entry, record_of
from meshd.explain.model import Cause, Explanation, Given, Refused, Subject
from meshd.node import Known, Node, kept_out, seat_in
from meshd.node.desired_state import SERVER_SECRETS, WORKER_SECRETS

REFUSALS_SHOWN_MAX = 5
_SECRETS = {"server": SERVER_SECRETS, "worker": WORKER_SECRETS}


def explain_join(node: Node, given: Given, whose: NodeId) -> Explanation:
    """Explain how far the machine `whose` has got in joining the cluster, as `node` sees it."""
    known = node.directory.find(whose) or Known(node=whose)
    if whose == node.me:
        steps = [_network(node, given), *_found(node, given), *_connected(node, given)]
        steps.append(_synchronised(node))
    else:
        steps = [*_found_peer(given, known), *_peer_refused(given, known)]
        steps += [_peer_connected(node, given, known), _peer_facts(node, known)]
    steps += _roles(node, known)
    missing = next((step for step in steps if step.fulfilled is False), None)
    return Explanation(
        topic="join",
        node=Subject(id=whose, name=known.name),
        answer=_answer(node, known, missing),
        causes=tuple(steps),
        waiting_for=_waiting(node, known, missing),
        would_change_if=_would_change_if(node, given, known, missing),
    )


def _answer(node: Node, known: Known, missing: Cause | None) -> str:
    if missing is None:
        return "has joined"
    if known.k3s is not None and node.standing.formed:
        if known.k3s.state == "ready":
            step = missing.subject
            return f"has joined the cluster, but this step is currently incomplete: {step}"
        if missing.subject == "k3s":  # k3s does not report whether this is its first start.
            return "is a member of the cluster, but its k3s is not ready"
    return f"has not joined yet: the next step is {missing.subject}"


def _waiting(node: Node, known: Known, missing: Cause | None) -> str | None:
    if known.node == node.me:
        return node.waiting_for
    text = known.k3s.waiting_for if known.k3s is not None and missing is not None else None
    return text and describe_wait(text)


# Steps for this node.


def _network(node: Node, given: Given) -> Cause:
    return Cause(
        subject="network",
        text=f"{node.network_id}, from this machine's token",
        fulfilled=True,
        settings=given.stated("p2p.network_token", "p2p.network_id"),
    )


def _found(node: Node, given: Given) -> list[Cause]:
    met = {one.peer for one in given.contacts if one.peer is not None}
    peers = sorted(met | {known.node for known in node.directory.others() if known.connected})
    found = [f"{node.directory.name(peer)} ({_sources(given.contact(peer))})" for peer in peers]
    methods = _discovery_methods(given)
    settings = given.stated("p2p.meshd.seeds", "p2p.meshd.discovery", "p2p.meshd.interface")
    causes = [
        Cause(
            subject="found",
            text=f"{listed(found)}; {methods}",
            fulfilled=None if node.bounds.nodes_max == 1 else bool(found),
            settings=settings,
        )
    ]
    causes += [
        Cause(subject="seed", text=f"{listed(one.addresses)} does not respond: {one.failure}")
        for one in given.contacts
        if one.peer is None and one.failure is not None
    ]
    if given.foreign:
        text = f"beacons of a cluster with another token come from {listed(given.foreign)}"
        causes.append(Cause(subject="foreign", text=text))
    causes += [
        Cause(subject="refused", text=_refusal(node, one))
        for one in reversed(given.refused[-REFUSALS_SHOWN_MAX:])
    ]
    return causes


def _discovery_methods(given: Given) -> str:
    methods = []
    if "lan" in given.discovery:
        methods.append(
            f"cannot receive LAN beacons ({given.deaf})"
            if given.deaf
            else "listens for LAN beacons"
        )
    if "dht" in given.discovery:
        methods.append("queries the DHT")
    if "https" in given.discovery:
        methods.append("polls p2p.meshd.meeting_url")
    seeds = sum("seed" in contact.ways for contact in given.contacts)
    methods.append(f"{seeds} seeds are configured" if seeds != 1 else "one seed is configured")
    return ", ".join(methods)


def _connected(node: Node, given: Given) -> list[Cause]:
    linked = [known for known in node.directory.others() if known.connected]
    text = listed(f"{one.name} ({_link_text(one, given.contact(one.node))})" for one in linked)
    causes = [
        Cause(
            subject="connected",
            text=f"with {text}",
            fulfilled=None if node.bounds.nodes_max == 1 else bool(linked),
        )
    ]
    for peer in sorted({one.peer for one in given.contacts if one.peer is not None}):
        contact = given.contact(peer)
        known = node.directory.find(peer)
        linked_now = known is not None and known.connected
        if contact is None or contact.failure is None or linked_now:
            continue
        text = f"{node.directory.name(peer)} is unreachable: {_failure(contact)}"
        causes.append(Cause(subject="unreached", text=text))
    return causes


def _synchronised(node: Node) -> Cause:
    peers = names(node, node.replica.caught_up)
    linked = any(known.connected for known in node.directory.others())
    why = "the first ledger sync is not complete" if linked else "there is no connection"
    return Cause(
        subject="synchronised",
        text=f"with {listed(peers)}: nothing is missing; {len(node.replica.entries)} entries"
        if peers
        else f"with no other machine: {why}",
        fulfilled=bool(peers) if linked else None,
    )


# Steps for another node.


def _found_peer(given: Given, known: Known) -> list[Cause]:
    contact = given.contact(known.node)
    published = known.facts.addresses if known.facts is not None else ()
    where = contact.addresses if contact is not None else published
    if contact is None and not published:
        return [Cause(subject="found", text="none of its addresses is known", fulfilled=None)]
    text = f"by {_sources(contact)}, at {listed(where)}"
    return [Cause(subject="found", text=text, fulfilled=True)]


def _peer_refused(given: Given, known: Known) -> list[Cause]:
    refusal = given.refusal(known.node)
    if refusal is None or known.connected:
        return []
    text = f"{refusal.why} ({_times(refusal)}, at {refusal.where})"
    return [Cause(subject="refused", text=text, fulfilled=False)]


def _peer_connected(node: Node, given: Given, known: Known) -> Cause:
    contact = given.contact(known.node)
    if known.connected:
        text = f"with this machine ({_link_text(known, contact)})"
        return Cause(subject="connected", text=text, fulfilled=True)
    present = node.directory.present()
    if known.node in present:
        near = [
            other
            for other in node.directory.others()
            if other.node in present and any(link.peer == known.node for link in other.neighbours)
        ]
        refs = tuple(ref for other in near for ref in own_entry(node, other.node, "links"))
        text = f"not with this machine, but with {listed(other.name for other in near)}"
        return Cause(subject="connected", text=text, fulfilled=True, entries=refs)
    state = node.directory.state_of(known, present)
    text = f"not with any machine that is reachable from here ({state})"
    if contact is not None and contact.failure is not None:
        text += f"; {_failure(contact)}"
    return Cause(subject="connected", text=text, fulfilled=False)


def _peer_facts(node: Node, known: Known) -> Cause:
    refs = own_entry(node, known.node, "facts")
    if known.facts is None:
        return Cause(subject="facts", text="it has not published its details yet", fulfilled=False)
    software = known.facts.software or "unknown software"
    text = f"it identifies itself as {known.facts.node_name}, {software}"
    return Cause(subject="facts", text=text, fulfilled=True, entries=refs)


# Steps for any node, from role assignment to a running k3s.


def _roles(node: Node, known: Known) -> list[Cause]:
    plan = node.standing.plan
    if plan is None:
        text = "there is no plan yet (`meshd explain genesis`)"
        return [Cause(subject="role", text=text, fulfilled=False)]
    seat = seat_in(plan, known.node, known.wish)
    record, refs = record_of(node, "claim")
    text = "the first server" if seat == "initialiser" else seat
    text += f" (attempt {plan.generation})" if plan.generation > 1 else ""
    if (last := last_seat_change(node, known.node)) is not None:
        record, refs = None, last.entries(node)
        text = f"{'server' if seat == 'initialiser' else seat} since change {last.number}"
    causes = [Cause(subject="role", text=text, fulfilled=True, entries=refs, record=record)]
    if seat == "none":
        return causes
    if seat == "worker" and not node.standing.formed:
        text = "workers join once the cluster has formed (DONE)"
        return [*causes, Cause(subject="formed", text=text, fulfilled=False)]
    causes += [_secret(node, known, name) for name in _SECRETS.get(seat, ())]
    return [*causes, *_ports(node, known), _k3s(node, known)]


def _secret(node: Node, known: Known, name: str) -> Cause:
    refs = entries(node, f"sealed/{known.node}/{name}")
    if not refs:
        text = f"no server has sent the {name}"
        return Cause(subject="secrets", text=text, fulfilled=False)
    text = f"the {name} was sent, encrypted, by {listed(ref.author for ref in refs)}"
    return Cause(subject="secrets", text=text, fulfilled=True, entries=refs)


def _ports(node: Node, known: Known) -> list[Cause]:
    """Return a failed step if a required port is closed, and no step otherwise."""
    closed = kept_out(node.directory, whose=known.node)
    if closed is None:
        return []
    text = f"{closed}, though the mesh reaches that machine"
    return [Cause(subject="ports", text=text, fulfilled=False)]


def _k3s(node: Node, known: Known) -> Cause:
    record = known.k3s
    refs = own_entry(node, known.node, "k3s")
    if record is None:
        return Cause(subject="k3s", text="it has not reported the state of k3s", fulfilled=False)
    is_reachable = known.node in node.directory.present()
    text = f"{'' if is_reachable else 'last reported: '}{record.state}"
    text += f", {record.version}" if record.version else ""
    if known.node == node.me and node.order.join:
        text += f"; servers to join: {listed(node.order.join)}"
    if record.waiting_for is not None:
        text += f"; it reports: {describe_wait(record.waiting_for)}"
    return Cause(subject="k3s", text=text, fulfilled=record.state == "ready", entries=refs)


# Text helpers.


def _sources(contact: Contact | None) -> str:
    if contact is None:
        return "the ledger"
    return ", ".join(contact.ways) or "an incoming connection"


def _link_text(known: Known, contact: Contact | None) -> str:
    words: list[str] = [known.path or "direct"]
    if contact is not None and contact.dialled is not None:
        words.append("outgoing" if contact.dialled else "incoming")
    return ", ".join(words)


def _failure(contact: Contact) -> str:
    count = "the last attempt" if contact.failures == 1 else f"{contact.failures} attempts in a row"
    return f"{count} failed: {contact.failure}"


def _refusal(node: Node, refusal: Refused) -> str:
    name = node.directory.name(refusal.peer)
    return f"{refusal.where} ({name}): {refusal.why} ({_times(refusal)})"


def _times(refusal: Refused) -> str:
    times = "once" if refusal.count == 1 else f"{refusal.count} times"
    return f"{times}, last {refusal.ago_s:.0f} s ago"


def _would_change_if(
    node: Node, given: Given, known: Known, missing: Cause | None
) -> tuple[str, ...]:
    if missing is None:
        return ()
    settings = given.stated("p2p.network_token")
    token = f"{settings[0].key} at {settings[0].place}" if settings else "the token"
    plan = node.standing.plan
    first = node.directory.name(plan.initialiser) if plan is not None else "a server"
    other = f"a machine with the same token ({token})" if known.node == node.me else known.name
    near = f"{other} is running and can reach this machine"
    if known.node == node.me and given.foreign:
        near += (
            "; or the other cluster's machines get this token (compare with `meshd token inspect`)"
        )
    genesis = "the cluster forms: `meshd explain genesis` shows what it is waiting for"
    ledger = "the ledger sync completes"
    remedies = {
        "found": near,
        "connected": near,
        "refused": f"{known.name} gets the same token as this machine ({token})",
        "synchronised": ledger,
        "facts": ledger,
        "role": genesis,
        "formed": genesis,
        "secrets": f"{first}, or another server that holds it, can be reached",
        "ports": "those ports are opened: `meshd status` shows what was probed and what to do",
        "k3s": "k3s becomes ready; its log is k3s/k3s.log in that machine's state directory",
    }
    return (remedies[missing.subject],)
