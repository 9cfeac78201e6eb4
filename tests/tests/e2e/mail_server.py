"""An SMTP server on loopback that requires STARTTLS and a login.

Usage: mail_server.py CERTIFICATE KEY PASSWORD. It prints its port, and then one line of JSON for each mail.
It refuses the recipient `gone`, and takes 16 s to accept a mail for `slow`. It ends when its standard input does.
"""

import asyncio
import email
import email.policy
import json
import ssl
import sys

from aiosmtpd.smtp import SMTP, AuthResult, Envelope, LoginPassword, Session


class Printer:
    async def handle_RCPT(self, _server: object, _session: object, envelope: Envelope, address: str, _options: object) -> str:
        if address.startswith("gone@"):
            return "550 no such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server: object, session: Session, envelope: Envelope) -> str:
        mail = email.message_from_bytes(envelope.original_content, policy=email.policy.default)
        fields = {"to": envelope.rcpt_tos, "from": session.host_name, "title": mail["subject"], "text": mail.get_content()}
        print(json.dumps(fields), flush=True)
        if envelope.rcpt_tos[0].startswith("slow@"):
            await asyncio.sleep(16)
        return "250 OK"


def authenticate(_server: object, _session: object, _envelope: object, _mechanism: str, login: LoginPassword) -> AuthResult:
    return AuthResult(success=login.password.decode() == sys.argv[3], handled=False)


async def main() -> None:
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(sys.argv[1], sys.argv[2])

    def session() -> asyncio.Protocol:
        protocol: asyncio.Protocol = SMTP(
            Printer(), hostname="localhost", tls_context=tls, require_starttls=True, auth_required=True, authenticator=authenticate
        )
        return protocol

    server = await asyncio.get_running_loop().create_server(session, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)


asyncio.run(main())
