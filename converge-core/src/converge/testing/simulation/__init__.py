"""Runs the agents of a configuration in virtual time, with faults. The same seed gives the same run.

```python
with Simulation("converge.toml", seed=7, faults=Faults(message_loss=0.05)) as simulation:
    simulation.run(3600)
print(simulation.table())
```
"""

from converge.testing.simulation._loop import run_in_virtual_time
from converge.testing.simulation._simulation import Simulation
from converge.testing.simulation._table import Table
from converge.testing.simulation._world import Event, Faults

__all__ = ["Event", "Faults", "Simulation", "Table", "run_in_virtual_time"]
