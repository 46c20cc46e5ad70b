import random
import time

from converge.core.agent import Agent
from converge.core.decisions import SendMessage
from converge.core.message import Message
from converge.core.task import Task


class Trader(Agent):
    coins = 10
    partners = ()

    def on_start(self) -> None:
        self.pay_at = time.time() + 60

    def decide(self, messages: list[Message], tasks: list[Task]) -> list[SendMessage]:
        self.coins += len(messages)
        decisions = []
        if time.time() >= self.pay_at:
            self.pay_at += 60
            if self.coins and self.partners:
                self.coins -= 1
                partner = random.choice(self.partners)  # noqa: S311  # the simulation's seed decides
                decisions.append(SendMessage(Message(sender=self.id, recipient=partner)))
        self.context.call_again(self.pay_at - time.time())
        return decisions
