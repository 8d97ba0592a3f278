"""Bytes that strangers send to a port."""

from __future__ import annotations

TLS_HELLO = bytes.fromhex("16030100c5010000c10303") + bytes(186)
HTTP_GET = b"GET /metrics HTTP/1.1\r\nHost: broker\r\n\r\n"
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
HTTP2_SETTINGS = bytes.fromhex("000000040000000000")
GARBAGE = {
    "nothing": b"",
    "zeros": bytes(4096),
    "noise": bytes(range(256)) * 64,
    "TLS": TLS_HELLO,
    "HTTP/1": HTTP_GET,
    "half a preface": HTTP2_PREFACE[:10],
    "a preface": HTTP2_PREFACE,
    "settings": HTTP2_PREFACE + HTTP2_SETTINGS,
    "HTTP/2 noise": HTTP2_PREFACE + HTTP2_SETTINGS + bytes(range(256)) * 64,
    "a frame without end": HTTP2_PREFACE + HTTP2_SETTINGS + bytes.fromhex("ffffff000000000001") + bytes(4096),
}
