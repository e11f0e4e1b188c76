//! What the error codes of Azure Storage, S3 and Google Cloud Storage mean for a transfer (`docs/design/transfers.md`).
//!
//! - <https://learn.microsoft.com/rest/api/storageservices/common-rest-api-error-codes>
//! - <https://docs.aws.amazon.com/AmazonS3/latest/API/ErrorResponses.html>
//! - <https://cloud.google.com/storage/docs/json_api/v1/status-codes>

use crate::error::Kind;

/// What an error says about other requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    /// The same request may succeed later.
    Transient,
    /// The request may succeed without an optional feature, such as tags.
    Unsupported,
    /// Requests for other objects may succeed. That includes missing permissions, which can differ by path.
    Object(Kind),
    /// No request will succeed until the connection or the account is changed.
    Account(Kind),
}

const REJECTED: Class = Class::Object(Kind::Rejected);
const FORBIDDEN: Class = Class::Object(Kind::AccessDenied);
const LOCKED_OUT: Class = Class::Account(Kind::AccessDenied);

const UPDATE_CREDENTIALS: &str = "update the credentials with `berth connection set`";

/// Codes, their class and their remedy. Google's codes start with a lowercase letter.
#[rustfmt::skip]
const CODES: &[(&[&str], Class, &str)] = &[
    (&["ServerBusy", "OperationTimedOut", "ContainerBeingDeleted", "TableBeingDeleted", "QueueBeingDeleted",
        "InternalError", "RequestTimeout", "ServiceUnavailable", "SlowDown", "ThrottlingException",
        "KMS.ThrottlingException", "backendError", "rateLimitExceeded", "userRateLimitExceeded"],
        Class::Transient, ""),
    (&["FeatureNotYetSupportedForHierarchicalNamespaceAccounts", "UnsupportedHeader", "NotImplemented"],
        Class::Unsupported, ""),

    // Credentials.
    (&["AuthenticationFailed", "InvalidAuthenticationInfo", "InvalidAccessKeyId", "InvalidToken",
        "SignatureDoesNotMatch", "authError"],
        LOCKED_OUT, UPDATE_CREDENTIALS),
    (&["ExpiredToken", "TokenRefreshRequired"],
        LOCKED_OUT, "the session token has expired; set a new one, or use an `--auth` that renews it"),
    (&["KeyBasedAuthenticationNotPermitted"],
        LOCKED_OUT, "the account forbids keys; use a Microsoft Entra identity (`--auth`) or a user delegation SAS"),
    (&["NoAuthenticationInformation", "PublicAccessNotPermitted"],
        LOCKED_OUT, "anonymous access is not allowed; add credentials with `berth connection set`"),
    (&["RequestTimeTooSkewed"], LOCKED_OUT, "correct this machine's clock"),

    // Networks.
    (&["AuthorizationFailure"],
        LOCKED_OUT, "check the account's network rules (firewall and private endpoints), and the scope of a SAS"),
    (&["AuthorizationSourceIPMismatch"], LOCKED_OUT, "create a SAS that allows this machine's IP address"),
    (&["AuthorizationProtocolMismatch", "AccountRequiresHttps"], LOCKED_OUT, "use an https:// endpoint"),
    (&["vpcServiceControls"], LOCKED_OUT, "check the project's network rules (VPC Service Controls)"),

    // Permissions.
    (&["AuthorizationPermissionMismatch"],
        FORBIDDEN, "a data role, such as Storage Blob Data Contributor, or a SAS permission is missing"),
    (&["AuthorizationResourceTypeMismatch"], FORBIDDEN, "create a SAS for the resource types Container and Object"),
    (&["AuthorizationServiceMismatch"], LOCKED_OUT, "create a SAS that includes this service"),
    (&["AccessDenied", "forbidden", "insufficientPermissions"],
        FORBIDDEN, "a permission is missing; check the policies of the identity and the bucket"),

    // Accounts and buckets.
    (&["AccountIsDisabled", "AccountProblem", "AllAccessDisabled", "accountDisabled"],
        LOCKED_OUT, "the account is disabled; check its subscription or billing"),
    (&["InsufficientAccountPermissions"], LOCKED_OUT, "the account is disabled or read-only at this endpoint"),
    (&["ContainerNotFound", "NoSuchBucket"], Class::Account(Kind::NotFound), "check the name"),
    (&["PermanentRedirect", "AuthorizationHeaderMalformed", "IllegalLocationConstraintException"],
        Class::Account(Kind::Invalid), "check the connection's `--region`"),
    (&["QuotaExceeded", "XMinioStorageFull", "XMinioAdminBucketQuotaExceeded", "quotaExceeded"],
        Class::Account(Kind::Unavailable), "free some space, or raise the quota"),

    // Objects.
    (&["BlobArchived", "BlobBeingRehydrated", "InvalidObjectState"],
        REJECTED, "restore it from the archive tier first"),
    (&["SnapshotsPresent"], REJECTED, "delete its snapshots first"),
    (&["LeaseIdMissing"], REJECTED, "a lease protects it; wait for its holder, or break the lease"),
    (&["BlobImmutableDueToPolicy", "BlobImmutableDueToLegalHold", "retentionPolicyNotMet", "objectUnderActiveHold"],
        REJECTED, "a retention policy or a hold protects it"),
    (&["BlobUsesCustomerSpecifiedEncryption", "resourceIsEncryptedWithCustomerEncryptionKey"],
        REJECTED, "it is encrypted with a customer-provided key; exclude it"),
    (&["InvalidUri", "InvalidURI", "InvalidResourceName", "KeyTooLongError", "XMinioInvalidObjectName"],
        REJECTED, "the service does not accept this name"),
    (&["PathConflict", "ExistingObjectIsDirectory", "ExistingObjectIsFile", "XMinioParentIsObject"],
        REJECTED, "this service cannot have a file and a directory with the same name"),
];

/// Returns the class of an error and its remedy, which may be empty. The status counts only if the code is unknown.
pub(super) fn classify(status: u16, code: &str) -> (Class, &'static str) {
    if let Some(&(_, class, remedy)) = CODES.iter().find(|(codes, ..)| codes.contains(&code)) {
        return (class, remedy);
    }

    match status {
        _ if super::is_transient(status) => (Class::Transient, ""),
        // This code comes with the source's status, so it may also stand for a timeout or a missing blob.
        401 | 403 if code == "CannotVerifyCopySource" => {
            (FORBIDDEN, "check that the source account's network rules admit the destination account")
        }
        401 => (LOCKED_OUT, UPDATE_CREDENTIALS),
        403 => (FORBIDDEN, "check the connection's credentials and their permissions"),
        404 => (Class::Object(Kind::NotFound), "check the name"),
        // Azure has a family of such codes, one for each feature and type of account.
        _ if status == 501 || code.contains("NotSupported") => (Class::Unsupported, ""),
        409 | 412 => (Class::Object(Kind::Conflict), ""),
        _ => (Class::Object(Kind::Invalid), ""),
    }
}
