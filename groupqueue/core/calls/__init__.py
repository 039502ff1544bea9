"""Which operations does a shard offer? Each is described as data: a `Call`.

Nothing here talks to a server: a transport performs the calls. The header of
`groupqueue/lua/<area>/<script>.lua` describes arguments and reply from the script's side.
"""

from groupqueue.core.calls.audits import *
from groupqueue.core.calls.bulk import *
from groupqueue.core.calls.call import *
from groupqueue.core.calls.moves import *
from groupqueue.core.calls.operators import *
from groupqueue.core.calls.publishers import *
from groupqueue.core.calls.records import *
from groupqueue.core.calls.scans import *
from groupqueue.core.calls.schedules import *
from groupqueue.core.calls.settlements import *
from groupqueue.core.calls.workers import *
