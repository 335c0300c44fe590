"""Loads the TLS files for etcd, both in the agent and to validate a configuration."""

from __future__ import annotations

import ssl
from contextlib import ExitStack
from errno import EINVAL, EISDIR

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.core.spec.legion import EtcdSpec, LegionSpec
lazy from lowsuper.linux.paths import pathpolicy


def create_tls_context(etcd: EtcdSpec) -> ssl.SSLContext | None:
    """Create the TLS context, or return None if no server uses HTTPS.

    Raises:
        KernelError: A certificate or key file is unreadable or invalid.
    """
    if not etcd.uses_tls:
        return None
    path = etcd.ca or "the system's certificates"
    try:
        with ExitStack() as stack:
            ca, certificate, key = (
                file and stack.enter_context(pathpolicy.pin("open", file, "read")).path
                for file in (etcd.ca, etcd.certificate, etcd.key)
            )
            context = ssl.create_default_context(cafile=ca)
            # Like etcd, accept what RFC 5280 only forbids a CA to issue, such as no key usage.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            if certificate is not None:
                path = etcd.certificate or path
                context.load_cert_chain(certificate, key, password="")
    except KernelError:
        raise
    except ssl.SSLError as error:
        advice = f"{error.reason or error}: expected a certificate and its key in PEM format"
        raise KernelError("load", EINVAL, path, advice) from None
    except OSError as error:
        raise KernelError("open", error.errno or EINVAL, f"{path} or its key") from None
    return context


def check_tls_files(legion: LegionSpec, *, must_open: bool) -> list[ConfigProblem]:
    """Report invalid TLS files and, with `must_open`, missing or unreadable ones too."""
    try:
        if legion.etcd is not None:
            create_tls_context(legion.etcd)
    except KernelError as error:
        if must_open or error.errno in (EINVAL, EISDIR):
            return [ConfigProblem(legion.origin, str(error))]
    return []
