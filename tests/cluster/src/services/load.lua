-- A script for wrk that sends POST requests, and reports to files whose names start with $LOAD.

local prefix, pause_ms = os.getenv("LOAD"), tonumber(os.getenv("PAUSE_MS"))
local files = {}

local function append(suffix, text)
  files[suffix] = files[suffix] or assert(io.open(prefix .. suffix, "a"))
  files[suffix]:write(text)
  files[suffix]:flush()
end

wrk.method = "POST"
wrk.body = "request"

-- wrk does not count a request that is never answered, so each connection reports when it has become idle.
function delay()
  local stop = io.open(prefix .. ".stop")
  if not stop then return pause_ms end
  stop:close()
  append(".idle", "\n")
  return 3600 * 1000
end

function response(status, _, body)
  if status == 200 then append(".responses", body) else append(".errors", status .. " " .. body .. "\n") end
end

function done(summary)
  for kind, count in pairs(summary.errors) do
    if count > 0 then append(".errors", kind .. " errors: " .. count .. "\n") end
  end
  append(".done", "\n")
end
