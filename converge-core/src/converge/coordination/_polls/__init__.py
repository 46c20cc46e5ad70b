"""Stored votes and auctions.

A *poll* is a ballot or an auction of an app. A *poll request* is what a poll asks one seat of the pool, and holds the
answer. Its stored record is `Call`, in `calls`, so the code names it `call`.

- `ballots`, `bidding` and `contract_net` keep votes and auctions in a store, and `consensus` counts votes without one.
  The rules of a vote are in `ballot_record`, and those of each kind of auction in `auction_record`; `bidding` hides
  sealed bids.
- `poll_store` opens and closes a poll, with a poll request to each seat. `vote_count` adds up the answers, and
  `departures` ends the requests to a member that left.
- `answer_approval` lets a reply wait for a person. `summaries` makes plain data for commands.

How a pool decides from its votes is a governance plugin: `converge.policy.governance`.
"""
