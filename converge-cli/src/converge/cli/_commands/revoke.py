"""`converge revoke`: end the grants of a user."""

import click

from converge.cli._options import chosen_store, open_store, store_option
from converge.cli._output import counted, fail, printable, shell_quoted
from converge.cli._selector import warn_of_unknown
from converge.core.text import command_text
from converge.inspection import Selector, StoreView
from converge.ops import Operator


@click.command()
@click.argument("user")
@click.option("--reason", metavar="TEXT", help="The reason, for the audit trail.")
@store_option
def revoke(user: str, reason: str | None, store: str | None) -> None:
    """End the grants that were given for USER until now, and print how many open tasks that user has.

    Those tasks begin no further tool, step or subtask, except compensations. They are not cancelled, and a call that
    has begun goes on. Tasks that are submitted for USER later work as usual.

    Converge keeps no list of users, so a mistyped USER gives only a warning.
    """
    if not user:
        raise click.UsageError("USER is empty; is a shell variable not set?")
    with open_store(chosen_store(store)) as opened:
        try:
            count = Operator(opened).revoke(user, reason=reason)
        except ValueError as error:
            fail(str(error))
        if not count:
            warn_of_unknown(StoreView(opened, open_limit=1), Selector(user=user))
    click.echo(printable(f"Revoked the grants for {user}, who has {counted(count, 'open task')}."))
    if count:
        command = command_text(f"cancel --user {shell_quoted(user)}")
        click.echo(printable(f"To cancel open tasks too: {command}"), err=True)
    else:
        click.echo("If you expected open tasks, check the id: it must match exactly.", err=True)
