"""Welcomes new customers by e-mail.

millpond work signups mailer:welcome --group mailer --json --retries 5,60
"""

import os
import smtplib
from email.message import EmailMessage
from typing import Any

import millpond

SERVER, _, PORT = os.environ.get("SMTP", "127.0.0.1:1025").partition(":")


def welcome(message: millpond.Message[bytes, Any]) -> None:
    """Send one e-mail."""
    customer = message.value
    mail = EmailMessage()
    mail["From"] = "shop@example.com"
    mail["To"] = customer["email"]
    mail["Subject"] = "Welcome"
    mail["Message-ID"] = f"<{customer['signup']}@example.com>"  # the producer's ID for this signup
    mail.set_content(f"Dear {customer['name']},\n\nwelcome to our shop!\n")
    with smtplib.SMTP(SERVER, int(PORT), timeout=10) as smtp:
        smtp.send_message(mail)
