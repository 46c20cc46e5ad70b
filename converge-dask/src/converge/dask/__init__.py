"""An executor that runs the tools of agents on a Dask cluster. See docs/dask.md.

A *worker* is a process of Converge, as everywhere else. A process of the cluster is always a *Dask worker*.
"""

from converge.dask._executor import DaskExecutor

__all__ = ["DaskExecutor"]
