"""Which operations does a shard offer? Each is described as data: a `ScriptCall`.

Nothing here talks to a server: a transport performs the calls. The header of
`groupqueue/lua/<area>/<script>.lua` describes arguments and reply from the script's side.
"""

from groupqueue.core.calls.base import *
from groupqueue.core.calls.bulk_jobs import *
from groupqueue.core.calls.integrity import *
from groupqueue.core.calls.message_ids import *
from groupqueue.core.calls.operations import *
from groupqueue.core.calls.periodic import *
from groupqueue.core.calls.publishing import *
from groupqueue.core.calls.resharding import *
from groupqueue.core.calls.settlements import *
from groupqueue.core.calls.task_results import *
from groupqueue.core.calls.workers import *
