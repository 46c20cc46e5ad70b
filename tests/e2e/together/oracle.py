"""What has to be true of the ledger and the store after a storm."""

from collections import Counter, defaultdict

LIMIT = 2  # packs of one tenant at a time
OPEN = ("pending", "assigned")
EXPECTED_ERRORS = ("is down", "is lost", "have not accepted")


def copies_of(tasks, task_id):
    """The task and its retries, in order."""
    found = [tasks[task_id]]
    while (copy := f"{task_id}~{len(found) + 1}") in tasks:
        found.append(tasks[copy])
    return found


class Books:
    """All that a storm has left. `problems` is empty if it balances, and `outcomes` counts what has happened."""

    def __init__(self, storm):
        self.outcomes = Counter()
        self.tasks = {task["id"]: task for task in storm.read("tasks", "--all")}
        self.effects = defaultdict(list)  # by subject, in order
        for action, subject, detail in storm.ledger.execute(
            "SELECT action, subject, detail FROM effects ORDER BY rowid"
        ):
            self.effects[subject].append((action, detail))
        self.calls = storm.ledger.execute("SELECT action, detail, key, pid, began, ended FROM calls").fetchall()
        self.deaths = {pid: time for machine in storm.machines for pid, time in machine.deaths.items()}
        self.ballots = [ballot for _, ballot, _ in storm.store.changes(0, "ballot:")[1] if ballot]
        self.auctions = [auction for _, auction, _ in storm.store.changes(0, "auction:")[1] if auction]
        self.approvals = storm.read("approvals", "list", "--all")
        self.problems = [
            *(f"order {n}: {text}" for n, inputs in storm.orders.items() for text in self.check_order(**inputs)),
            *(f"complaint {n}: {text}" for n in storm.complaints for text in self.check_complaint(n, storm.answers)),
            *self.check_limit(),
            *self.check_schedule(),
            *self.check_nothing_is_open(),
            *(f"store: {damage}" for damage in storm.store.check()),
        ]
        self.outcomes["call cut off by a kill"] = sum(ended is None for *_, ended in self.calls)
        self.outcomes["repeated key"] = len(self.calls) - len({call[2] for call in self.calls})
        self.outcomes["step of a deploy"] = sum(call[0] in ("insure", "address") for call in self.calls)

    def details(self, subject, action):
        return [detail for each, detail in self.effects[subject] if each == action]

    def standing(self, number, action, undo):
        """Return the effects that were not undone, and the most that stood at one time."""
        standing, most = [], 0
        for each, detail in self.effects[number]:
            if each == action:
                standing.append(detail)
            elif each == undo:
                standing = standing[:-1]
            most = max(most, len(standing))
        return standing, most

    def check_order(self, tenant, number, price):
        copies = copies_of(self.tasks, f"order-{number:03}")
        last = copies[-1]
        is_done = last["state"] == "completed"
        charges, most_charges = self.standing(number, "charge", "refund")
        parcels, most_parcels = self.standing(number, "ship", "recall")
        story = f"{[copy['state'] for copy in copies]} {self.effects[number]}"
        if charges != [price] * is_done or most_charges > 1:
            yield f"the charges do not balance: {story}"
        if parcels != [last["result"]] * is_done or most_parcels > 1:
            yield f"the parcels do not balance: {story}"
        for undo in ("refund", "recall"):
            if len(self.details(number, undo)) > len(copies) - is_done:
                yield f"a {undo} too many: {story}"
        if self.details(number, "pack") not in ([[tenant]] if is_done else [[], [tenant]]):
            yield f"not packed once: {story}"
        for subject, action in [(number, "insure"), (number, "address")]:
            if len(self.details(subject, action)) > 1:
                yield f"the added step {action} is repeated: {story}"
        yield from self.check_auctions(number, last)
        yield from self.check_vote(number, price, last)
        yield from self.check_receipts(number, copies)
        for copy in copies:
            if copy["state"] == "failed" and not any(text in copy["error"] for text in EXPECTED_ERRORS):
                yield f"{copy['id']} has failed for no fault of a service: {copy['error']}"
        if self.details(number, "charge") and self.details(number, "refund"):
            self.outcomes.update({f"{copy['state']} with a refund" for copy in copies})
        self.outcomes[last["state"]] += 1

    def check_auctions(self, number, last):
        sold = [each for each in self.auctions if each["item"] == number and each["state"] == "sold"]
        winners = [each["names"][each["winner"]] for each in sorted(sold, key=lambda each: each["ended_at"])]
        if Counter(self.details(number, "ship")) - Counter(winners):
            yield f"shipped by {self.details(number, 'ship')}, but won by {winners}"
        if last["state"] == "completed" and winners[-1:] != [last["result"]]:
            yield f"delivered by {last['result']}, but won by {winners}"

    def check_vote(self, number, price, last):
        decided = [each["winner"] for each in self.ballots if each["question"]["number"] == number and each["winner"]]
        filed = self.details(number, "decision")
        if len(decided) > 1 or filed not in ([], decided):
            yield f"not one decision: the ballots say {decided}, the ledger {filed}"
        if price > 100 and self.details(number, "charge") and filed != ["accept"]:
            yield f"charged after the decision {filed}"
        if "not accepted" in (last["error"] or "") and filed != ["reject"]:
            yield f"refused after the decision {filed}"
        self.outcomes.update(filed)

    def check_receipts(self, number, copies):
        events = [task["inputs"].get("event") for task in self.tasks.values() if "~" not in task["id"]]
        published = [event["courier"] for event in events if event and event["number"] == number]
        receipts = self.details(number, "receipt")
        if sorted(receipts) != sorted(published):
            yield f"the events {published} have the receipts {receipts}"
        if copies[-1]["state"] == "completed" and copies[-1]["result"] not in published:
            yield f"no event for the delivery by {copies[-1]['result']}: {published}"
        if len(published) > sum(copy["state"] != "failed" for copy in copies):  # a cancel cannot take an event back
            yield f"too many events: {published}"
        self.outcomes["receipt"] += len(receipts)

    def check_complaint(self, number, answers):
        copies = copies_of(self.tasks, f"complaint-{number:03}")
        requests = [each for each in self.approvals if each["decision"]["params"]["number"] == number]
        given = [answers.get(each["id"]) for each in requests]
        vouchers = len(self.details(number, "voucher"))
        story = f"{[copy['state'] for copy in copies]}, {[each['state'] for each in requests]}, {given}"
        if len(requests) > len(copies):
            yield f"a person was asked again: {story}"
        if vouchers > ("approve" in given):
            yield f"{vouchers} vouchers: {story}"
        if copies[-1]["state"] == "completed":
            if not any(given) or vouchers != ("approve" in given):
                yield f"answered with {vouchers} vouchers: {story}"
            self.outcomes["approved" if vouchers else "denied"] += 1
        elif copies[-1]["state"] != "cancelled":
            yield f"not answered: {story} {copies[-1]['error']}"

    def check_limit(self):
        moves = []
        for action, tenant, _, pid, began, ended in self.calls:
            if action == "pack":
                moves += [(began, 1, tenant), (ended or self.deaths[pid], -1, tenant)]
        running = Counter()
        for time, change, tenant in sorted(moves):
            running[tenant] += change
            self.outcomes["limit reached"] += running[tenant] == LIMIT
            if change > 0 and running[tenant] > LIMIT:
                yield f"limit: {running[tenant]} packs of {tenant} at {time}"

    def check_schedule(self):
        for time in [*self.effects]:
            if count := len(self.details(time, "stock")):
                self.outcomes["scheduled time"] += 1
                if count > 1 or time == "None":
                    yield f"schedule: {count} runs for {time}"

    def check_nothing_is_open(self):
        for task in self.tasks.values():
            if task["state"] in OPEN and task["objective"] != "take_stock":  # the schedule has no end
                yield f"open: task {task['id']}: {task['why']}"
            if task["id"].endswith("~cleanup") and task["state"] != "completed":
                yield f"open: cleanup {task['id']}: {task['why']}"
        yield from (f"open: ballot {each['id']}" for each in self.ballots if not each["closed_at"])
        yield from (f"open: auction {each['id']}" for each in self.auctions if not each.get("ended_at"))
        for each in self.approvals:
            if each["state"] not in ("done", "denied", "expired"):
                yield f"open: approval {each['id']} is {each['state']}"
