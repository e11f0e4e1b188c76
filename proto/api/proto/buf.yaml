version: v2
lint:
  use:
    - STANDARD
  except:
    # A service is named after its resource, so that a method reads `berth.v1.Jobs/Submit`.
    - SERVICE_SUFFIX
    # Many services have a `Get` or a `List`, so a request is named after its verb and object: `GetJobRequest`.
    - RPC_REQUEST_STANDARD_NAME
    # Responses end in `Reply`, and the messages of a stream are named after their content: `LogChunk`.
    - RPC_RESPONSE_STANDARD_NAME
    # Methods with the same input or result share a message, so that clients handle them with the same code.
    - RPC_REQUEST_RESPONSE_UNIQUE
