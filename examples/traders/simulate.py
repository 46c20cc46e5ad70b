from converge.testing.simulation import Faults, Simulation

with Simulation("market.toml", seed=7, faults=Faults(message_loss=0.05, message_delay_sec=2)) as simulation:
    traders = simulation.agents.values()
    ids = [trader.id for trader in traders]
    for trader in traders:
        trader.partners = ids
    simulation.run(330)  # virtual seconds

table = simulation.table("coins")
print(table)
print(sum(table["coins"]), "coins are left;", sum(table["lost"]), "were lost")
table.write_csv("market.csv")
