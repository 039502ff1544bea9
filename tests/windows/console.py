"""Run a command in this process's console, and type what arrives on standard input.

Usage: console.py COMMAND...

Each line of input is typed with Enter, except "Ctrl-C" and "Ctrl-Break". The command writes to this
process's standard output, and is killed at the end of the input.
"""

from __future__ import annotations

import ctypes
import msvcrt
import os
import signal
import struct
import subprocess
import sys
import threading
from ctypes.wintypes import DWORD, HANDLE

EVENTS = {"Ctrl-C": signal.CTRL_C_EVENT, "Ctrl-Break": signal.CTRL_BREAK_EVENT}
KEY_EVENT = 1
VK_RETURN = 13
kernel32 = ctypes.WinDLL("kernel32")


def main() -> None:
    kernel32.SetConsoleCtrlHandler(None, False)  # The test runner may be ignoring Ctrl-C.
    for number in (signal.SIGINT, signal.SIGBREAK):
        signal.signal(number, lambda *_: None)
    keyboard = os.open("CONIN$", os.O_RDWR)
    process = subprocess.Popen(sys.argv[1:], stdin=keyboard, stdout=1, stderr=1)
    threading.Thread(target=relay_input, args=(keyboard, process), daemon=True).start()
    os._exit(min(process.wait(), 255))  # A crash's code doesn't fit.


def relay_input(keyboard: int, process: subprocess.Popen[bytes]) -> None:
    for data in sys.stdin.buffer:
        line = data.decode().strip()
        if line in EVENTS:
            kernel32.GenerateConsoleCtrlEvent(EVENTS[line], 0)
        else:
            type_text(keyboard, line + "\r")
    process.kill()


def type_text(keyboard: int, text: str) -> None:
    handle = HANDLE(msvcrt.get_osfhandle(keyboard))
    for character in text:
        key = VK_RETURN if character == "\r" else 0
        record = struct.pack("H i 4H L", KEY_EVENT, True, 1, key, 0, ord(character), 0)
        kernel32.WriteConsoleInputW(handle, record, 1, ctypes.byref(DWORD()))


if __name__ == "__main__":
    main()
