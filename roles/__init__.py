"""Which machines vote, what they decide (genesis, by Paxos), and which serve (ranking). Pure."""

from roles.genesis import Genesis
from roles.paxos.log import ProvenClusters
from roles.paxos.messages import VOTES_MAX, read_record, verify_record
from roles.plan import SERVER_WISHES, Bounds, Candidate, ClusterPlan, RoleWish, Seat
from roles.ranking import Ranking, rank
from roles.readiness import K3sReading
from roles.state import (
    LONG_AGO,
    NEVER,
    NO_LEASE,
    Effect,
    Finding,
    GenesisPhase,
    GenesisState,
    KeepVotes,
    LeaseState,
    PublishDecision,
    SendTo,
    Slot,
    SlotState,
    Wait,
)
from roles.voters import electorate, is_willing

__all__ = [
    "LONG_AGO",
    "NEVER",
    "NO_LEASE",
    "SERVER_WISHES",
    "VOTES_MAX",
    "Bounds",
    "Candidate",
    "ClusterPlan",
    "Effect",
    "Finding",
    "Genesis",
    "GenesisPhase",
    "GenesisState",
    "K3sReading",
    "KeepVotes",
    "LeaseState",
    "ProvenClusters",
    "PublishDecision",
    "Ranking",
    "RoleWish",
    "Seat",
    "SendTo",
    "Slot",
    "SlotState",
    "Wait",
    "electorate",
    "is_willing",
    "rank",
    "read_record",
    "verify_record",
]
